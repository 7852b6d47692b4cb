{{- if and .Values.monitoring.enabled (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/PodMonitor") }}
{{- $monitoring := .Values.monitoring }}
{{- $labels := merge (include "meridian.labels" . | fromYaml) $monitoring.labels }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: meridian-operator
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "meridian.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - {port: metrics, interval: {{ $monitoring.interval }}}
{{- if $monitoring.apiKeySecret }}
{{- range $monitoring.regions | default (list .Values.region.name) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: meridian-region-{{ . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  # The alert rules select job="meridian".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {app.kubernetes.io/name: meridian, meridian.dev/region: {{ quote . }}}
  podMetricsEndpoints:
    - port: admin
      interval: {{ $monitoring.interval }}
      scheme: https
      tlsConfig:
        serverName: {{ . }}.{{ $.Release.Namespace }}.svc
        ca:
          secret: {name: {{ . }}-owner, key: ca.crt}
      authorization:
        credentials: {name: {{ quote $monitoring.apiKeySecret }}, key: api-key}
{{- end }}
{{- end }}
{{- end }}
