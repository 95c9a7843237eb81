{{- range $relay := include "walferry.relays" . | fromJsonArray }}
{{- if .serviceAccountAnnotations }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote .serviceAccountName }}
  labels: {{- include "walferry.labels" . | nindent 4 }}
  {{- /* The Job in destroy.yaml needs it after the relay has been removed. */}}
  {{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" "kustomize.toolkit.fluxcd.io/prune" "disabled" }}
  annotations: {{- merge .serviceAccountAnnotations $keep | toYaml | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
{{- end }}
