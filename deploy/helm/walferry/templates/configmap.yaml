{{- range $relay := include "walferry.relays" . | fromJsonArray }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .fullname }}
  labels: {{- include "walferry.labels" . | nindent 4 }}
data: {{- toYaml .env.settings | nindent 2 }}
{{- end }}
