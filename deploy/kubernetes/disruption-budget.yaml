# Generated from the Helm chart by `make manifests`. Edit your own copy.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "walferry"
  labels:
    app.kubernetes.io/name: walferry
    app.kubernetes.io/instance: "walferry"
    walferry/relay: "walferry"
spec:
  maxUnavailable: 1
  # No relay is ready during a broker outage, and that must not block node drains.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: "walferry"}
