apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: walferry
spec:
  maxUnavailable: 1
  # No relay is ready during a broker outage, and that must not block node drains.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: walferry}
