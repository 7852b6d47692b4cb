{{- define "meridian.hookMetadata" -}}
name: meridian-upgrade-crds
labels:
  {{- include "meridian.labels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-upgrade
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- /* The operator upgrades the CRDs when it starts. That is too late for the chart's own region, whose new fields the old CRD would drop.
The hook has its own role, because it runs before the operator's role is upgraded. */}}
{{- if and .Release.IsUpgrade .Values.region.enabled (include "meridian.upgradesCrds" .) }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "meridian.hookMetadata" . | nindent 2 }}
rules:
  {{- include "meridian.crdRule" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- include "meridian.hookMetadata" . | nindent 2 }}
    helm.sh/hook-weight: "1"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meridian-upgrade-crds}
subjects:
  - {kind: ServiceAccount, name: meridian-operator, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  namespace: {{ .Release.Namespace | quote }}
  {{- include "meridian.hookMetadata" . | nindent 2 }}
    helm.sh/hook-weight: "2"
spec:
  backoffLimit: 2
  template:
    metadata:
      # A service mesh's sidecar would keep the Job from finishing.
      labels:
        {{- merge (dict "app.kubernetes.io/name" "meridian-upgrade-crds" "sidecar.istio.io/inject" "false") (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "linkerd.io/inject" "disabled") (.Values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- include "meridian.podFields" . | nindent 6 }}
      containers:
        - name: upgrade-crds
          args: [upgrade-crds]
          {{- include "meridian.containerFields" . | nindent 10 }}
{{- end }}
