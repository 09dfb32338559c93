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
  # By it the alerts know the agents.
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
  # By `grafana_dashboard` Grafana's sidecar finds it.
  labels: {{ merge (dict "name" "weft") (.Values.dashboard.labels | default dict) (dict "grafana_dashboard" "1") | toJson }}
data:
  weft.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
