{{- range $relay := include "walferry.relays" . | fromJsonArray }}
{{- if .disruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote .fullname }}
  labels: {{- include "walferry.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # No relay is ready during a broker outage, and that must not block node drains.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: {{ quote .fullname }}}
{{- end }}
{{- end }}
