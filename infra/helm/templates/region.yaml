{{- if .Values.region.enabled }}
{{- $region := .Values.region }}
{{- $defaults := dict "image" (printf "%s:%s" $region.image.repository ($region.image.tag | default .Chart.AppVersion)) }}
{{- with .Values.imagePullSecrets }}
{{- $_ := set $defaults "pod" (dict "imagePullSecrets" .) }}
{{- end }}
apiVersion: meridian.dev/v1alpha1
kind: MeridianRegion
metadata:
  name: {{ $region.name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  annotations:
    # Deleting a region removes it from its cluster, and needs a running operator.
    helm.sh/resource-policy: keep
spec:
  {{- merge (deepCopy $region.spec) $defaults | toYaml | nindent 2 }}
{{- end }}
