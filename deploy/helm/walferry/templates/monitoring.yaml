{{- $labels := include "walferry.releaseLabels" .Release.Name | fromYaml }}
{{- if .Values.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- merge dict $labels .Values.podMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
    matchExpressions: [{key: app, operator: Exists}]
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ quote .Values.podMonitor.interval }}
      # The alerts expect one leader per job, so each relay is a job of its own.
      relabelings:
        - sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_app]
          separator: /
          targetLabel: job
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- merge dict $labels .Values.prometheusRule.labels | toYaml | nindent 4 }}
spec: {{- include "walferry.file" (list . "files/prometheus-alerts.yml") | nindent 2 }}
{{- end }}
{{- if .Values.dashboards.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}.dashboards
  labels: {{- merge dict $labels .Values.dashboards.labels | toYaml | nindent 4 }}
  {{- with .Values.dashboards.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  {{- range $path, $_ := .Files.Glob "files/*.json" }}
  walferry-{{ base $path }}: {{ include "walferry.file" (list $ $path) | toJson }}
  {{- end }}
{{- end }}

{{- /* files/ has symbolic links, which Git may check out as text files. */}}
{{- define "walferry.file" -}}
{{- $content := (first .).Files.Get (last .) -}}
{{- if hasPrefix "../" $content -}}
  {{- fail (printf "%s should be a symbolic link: clone with `git clone -c core.symlinks=true`" (last .)) -}}
{{- end -}}
{{- $content -}}
{{- end }}
