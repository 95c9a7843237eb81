{{- $labels := include "walferry.releaseLabels" .Release.Name | fromYaml }}
{{- /* A parent chart's own monitor and rules are usually named after the release. */}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name | lower | replace "_" "-") .Chart.IsRoot }}
{{- if .Values.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote $name }}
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
  name: {{ quote $name }}
  labels: {{- merge dict $labels .Values.prometheusRule.labels | toYaml | nindent 4 }}
spec: {{- .Files.Get "files/prometheus-alerts.yml" | nindent 2 }}
{{- end }}
{{- if .Values.dashboards.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}.dashboards
  labels: {{- merge dict $labels .Values.dashboards.labels | toYaml | nindent 4 }}
  {{- with .Values.dashboards.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  {{- range $path, $_ := .Files.Glob "files/grafana-*.json" }}
  walferry-{{ base $path }}: {{ $.Files.Get $path | toJson }}
  {{- end }}
{{- end }}
