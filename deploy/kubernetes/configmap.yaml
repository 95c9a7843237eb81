# Any setting in docs/settings.md can go here. After a change:
# kubectl rollout restart deployment/walferry
apiVersion: v1
kind: ConfigMap
metadata:
  name: walferry
data:
  CDC_POSTGRES__DSN: postgresql://relay@postgres:5432/shop
  CDC_POSTGRES__PASSWORD_FILE: /run/secrets/walferry/postgres-password
  CDC_KAFKA__BOOTSTRAP_SERVERS: kafka:9092
  CDC_HTTP__LISTEN: 0.0.0.0:8080
