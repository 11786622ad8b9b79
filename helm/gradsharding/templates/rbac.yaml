{{- if .Values.rbac.create }}
{{- $name := include "gradsharding.name" . }}
{{- if .Values.clusterWide }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}
  labels: {{- include "gradsharding.labels" . | nindent 4 }}
rules:
  {{- include "gradsharding.rules" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}
  labels: {{- include "gradsharding.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}-{{ .Release.Namespace }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "gradsharding.serviceAccount" . }}, namespace: {{ .Release.Namespace }}}
---
{{- else }}
{{- range include "gradsharding.namespaces" . | fromJsonArray }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ . }}
  labels: {{- include "gradsharding.labels" $ | nindent 4 }}
rules:
  {{- include "gradsharding.rules" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ . }}
  labels: {{- include "gradsharding.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "gradsharding.serviceAccount" $ }}, namespace: {{ $.Release.Namespace }}}
---
{{- end }}
{{- if .Values.rbac.namespaceDeletion }}
# Deleting a namespace removes its Roles before its rounds are finalized. Without this role, the deletion would hang.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}-leaving
  labels: {{- include "gradsharding.labels" . | nindent 4 }}
rules:
  - apiGroups: [gradsharding.dev]
    resources: [aggregationrounds, aggregationrounds/status]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}-leaving
  labels: {{- include "gradsharding.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}-{{ .Release.Namespace }}-leaving}
subjects:
  - {kind: ServiceAccount, name: {{ include "gradsharding.serviceAccount" . }}, namespace: {{ .Release.Namespace }}}
---
{{- end }}
{{- end }}
{{- if dig "apiServerEndpoints" true .Values.rbac }}
# Lets the operator look up the API server's real addresses, not only its Service, and reject them as store endpoints.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}-api-server
  namespace: default
  labels: {{- include "gradsharding.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [endpoints]
    resourceNames: [kubernetes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}-api-server
  namespace: default
  labels: {{- include "gradsharding.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-{{ .Release.Namespace }}-api-server}
subjects:
  - {kind: ServiceAccount, name: {{ include "gradsharding.serviceAccount" . }}, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- end }}
