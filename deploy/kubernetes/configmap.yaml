# Generated from the Helm chart by `make manifests`. Edit your own copy.
# Any setting in docs/settings.md can go here. After a change:
# kubectl rollout restart deployment/walferry
apiVersion: v1
kind: ConfigMap
metadata:
  name: "walferry"
  labels:
    app.kubernetes.io/name: walferry
    app.kubernetes.io/instance: "walferry"
    walferry/relay: "walferry"
data:
  CDC_HTTP__LISTEN: 0.0.0.0:8080
  CDC_KAFKA__BOOTSTRAP_SERVERS: kafka:9092
  CDC_POSTGRES__DSN: postgresql://relay@postgres:5432/shop
  CDC_POSTGRES__PASSWORD_FILE: /run/secrets/walferry/postgres-password
