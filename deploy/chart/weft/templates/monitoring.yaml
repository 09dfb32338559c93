{{- include "weft.restoreSections" .Values -}}
{{- if and .Values.podMonitor.enabled (not .Values.cleanup) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weft
  namespace: {{ .Release.Namespace }}
  labels: {{ merge (dict "name" "weft") (.Values.podMonitor.labels | default dict) | toJson }}
spec:
  selector:
    matchLabels:
      name: weft
  # The alerts identify the agents by this label.
  podTargetLabels: [name]
  podMetricsEndpoints:
    - port: metrics
{{- end }}
{{- if and .Values.alerts.enabled (not .Values.cleanup) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: weft
  namespace: {{ .Release.Namespace }}
  labels: {{ merge (dict "name" "weft") (.Values.alerts.labels | default dict) | toJson }}
spec:
  {{- .Files.Get "files/alerts.yaml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if and .Values.dashboard.enabled (not .Values.cleanup) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: weft-dashboard
  namespace: {{ .Release.Namespace }}
  # Grafana's sidecar discovers the dashboard by the label `grafana_dashboard`.
  labels: {{ merge (dict "name" "weft") (.Values.dashboard.labels | default dict) (dict "grafana_dashboard" "1") | toJson }}
data:
  weft.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
