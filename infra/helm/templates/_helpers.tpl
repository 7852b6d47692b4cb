{{/* The names are fixed, because one operator serves the whole Kubernetes cluster. A second release fails to install. */}}
{{- define "meridian.selector" -}}
app.kubernetes.io/name: meridian-operator
{{- end }}

{{- define "meridian.labels" -}}
{{ include "meridian.selector" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "meridian.metadata" -}}
name: meridian-operator
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "meridian.labels" . | nindent 2 }}
{{- end }}

{{/* The resources that application teams create in their own namespaces. */}}
{{- define "meridian.applicationResources" -}}
meridianstreams, meridiangroups, meridianschemas, meridianserviceaccounts, meridiangrants
{{- end }}

{{/* Not empty if the operator may get Kubernetes nodes. By default, an upgrade does not add that permission, because Kubernetes would
refuse it if the user who upgrades lacks it. */}}
{{- define "meridian.readsNodeZones" -}}
{{- if hasKey .Values.rbac "readNodeZones" }}
  {{- if .Values.rbac.readNodeZones }}true{{ end }}
{{- else if .Release.IsUpgrade }}
  {{- range (lookup "rbac.authorization.k8s.io/v1" "ClusterRole" "" "meridian-operator").rules }}
    {{- if has "nodes" .resources }}true{{ end }}
  {{- end }}
{{- else }}true{{ end }}
{{- end }}
