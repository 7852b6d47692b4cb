apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "meridian.metadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meridian-operator
  labels:
    {{- include "meridian.labels" . | nindent 4 }}
  {{- if include "meridian.hasAdmissionPolicy" . }}
  annotations: {meridian.dev/admission-policy: "true"}
  {{- end }}
rules:
  - apiGroups: [meridian.dev]
    resources: [meridianregions, meridiantenants, {{ include "meridian.applicationResources" . }}]
    verbs: [get, list, watch, patch]
  - apiGroups: [meridian.dev]
    resources:
      - meridianregions/status
      - meridiantenants/status
      {{- range include "meridian.applicationResources" . | splitList ", " }}
      - {{ . }}/status
      {{- end }}
    verbs: [patch]
  # Some clusters require this to create objects that these resources own.
  - apiGroups: [meridian.dev]
    resources: [meridianregions/finalizers, meridianserviceaccounts/finalizers]
    verbs: [update]
  - apiGroups: [""]
    resources: [pods, persistentvolumeclaims]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, list, create, update, patch, delete]
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, create, patch, delete]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [list, create, patch, delete]
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
  {{- if include "meridian.readsNodeZones" . }}
  # For the zone label of the Kubernetes node that a pod runs on.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
  {{- end }}
  {{- if include "meridian.schedulesBackups" . }}
  - apiGroups: [batch]
    resources: [cronjobs]
    verbs: [get, create, patch, delete]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [list, patch]
  {{- end }}
  {{- if include "meridian.upgradesCrds" . }}
  {{- include "meridian.crdRule" . | nindent 2 }}
  {{- end }}
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [get]
  - apiGroups: [cert-manager.io]
    resources: [certificates]
    verbs: [create, patch, delete]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meridian-operator
  labels:
    {{- include "meridian.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meridian-operator}
subjects:
  - {kind: ServiceAccount, name: meridian-operator, namespace: {{ .Release.Namespace | quote }}}
---
# Leader election.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "meridian.metadata" . | nindent 2 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [meridian-operator]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "meridian.metadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: meridian-operator}
subjects:
  - {kind: ServiceAccount, name: meridian-operator, namespace: {{ .Release.Namespace | quote }}}
