{{- range $relay := include "walferry.relays" . | fromJsonArray }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ quote .fullname }}
  labels:
    app: {{ quote .fullname }}
    {{- include "walferry.labels" . | nindent 4 }}
spec:
  replicas: {{ int .replicas }}
  selector:
    matchLabels: {app: {{ quote .fullname }}}
  strategy:
    # A new relay is ready as a standby before an old one is stopped.
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template: {{- include "walferry.pod" (dict "relay" . "env" .env) | nindent 4 }}
{{- end }}
