{{- define "gradsharding.name" -}}
{{- .Values.fullnameOverride | default .Release.Name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "gradsharding.serviceAccount" -}}
{{- if .Values.serviceAccount.create -}}
{{- .Values.serviceAccount.name | default (include "gradsharding.name" .) -}}
{{- else -}}
{{- required "serviceAccount.name is required when serviceAccount.create is false: set it to an existing ServiceAccount" .Values.serviceAccount.name -}}
{{- end -}}
{{- end -}}

{{- define "gradsharding.selector" -}}
app.kubernetes.io/name: gradsharding
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: operator
{{- end -}}

{{- define "gradsharding.labels" -}}
{{- include "gradsharding.labelsWith" (dict "root" .) -}}
{{- end -}}

{{/* An object's labels, with those of its own value. Takes: dict "extra" LABELS "root" $ */}}
{{- define "gradsharding.labelsWith" -}}
{{- $chart := .root.Chart -}}
{{- $own := include "gradsharding.selector" .root | fromYaml -}}
{{- $_ := set $own "app.kubernetes.io/version" $chart.AppVersion -}}
{{- $_ = set $own "app.kubernetes.io/managed-by" .root.Release.Service -}}
{{- /* Flux appends "+" and a digest to the version, which a label cannot hold. */ -}}
{{- $_ = set $own "helm.sh/chart" (printf "%s-%s" $chart.Name $chart.Version | replace "+" "_" | trunc 63 | trimAll "-_.") -}}
{{- include "gradsharding.withCommonLabels" (dict "own" $own "extra" .extra "root" .root) -}}
{{- end -}}

{{/*
Render each label once, because Flux and Kustomize reject a repeated key. `extra` overrides `commonLabels`.
Takes: dict "own" LABELS "extra" LABELS "root" $
*/}}
{{- define "gradsharding.withCommonLabels" -}}
{{- $labels := dict -}}
{{- range $source := list (include "gradsharding.commonLabels" .root | fromJson) .own .extra -}}
  {{- range $name, $value := $source -}}
    {{- $_ := set $labels $name $value -}}
  {{- end -}}
{{- end -}}
{{- toYaml $labels -}}
{{- end -}}

{{/* The validated `commonLabels`, as JSON. The operator has the same rule, in kube/runtime/settings.py. */}}
{{- define "gradsharding.commonLabels" -}}
{{- $labels := .Values.commonLabels | default dict -}}
{{- $reserved := `^(app\.kubernetes\.io/(name|instance|component|version|managed-by)|helm\.sh/chart|pod-template-hash|(.+\.)?(gradsharding\.dev|knative\.dev|rbac\.authorization\.k8s\.io)/.*)$` -}}
{{- range $name, $_ := $labels -}}
  {{- if regexMatch $reserved $name -}}
    {{- fail (printf "commonLabels cannot set %s, which is reserved for the chart, the operator, Knative or Kubernetes: remove it, or choose another name" $name) -}}
  {{- end -}}
{{- end -}}
{{- toJson $labels -}}
{{- end -}}

{{/* Render an image reference. Takes: dict "image" IMAGE_VALUES "root" $ */}}
{{- define "gradsharding.image" -}}
{{- if not .image.repository -}}
{{- fail "image.repository and functions.image.repository are required: build and push both images with `make images REGISTRY=host/path` and pass the flags that it prints" -}}
{{- end -}}
{{- if .image.digest -}}
{{ .image.repository }}@{{ .image.digest }}
{{- else -}}
{{- /* Helm stores a numeric tag as a number and reads it back as a float, such as 2.0260722e+07. */}}
{{- $tag := .image.tag | default .root.Chart.AppVersion }}
{{- .image.repository }}:{{ if kindIs "float64" $tag }}{{ int64 $tag }}{{ else }}{{ $tag }}{{ end }}
{{- end -}}
{{- end -}}

{{/* The watched namespaces, as a JSON list */}}
{{- define "gradsharding.namespaces" -}}
{{- .Values.watchNamespaces | default (list .Release.Namespace) | uniq | toJson -}}
{{- end -}}

{{/* The operator's RBAC rules. tests/e2e/test_rights.py compares them with its recorded API requests. */}}
{{- define "gradsharding.rules" -}}
- apiGroups: [gradsharding.dev]
  resources: [aggregationrounds]
  verbs: [list, watch, create, patch, delete]
- apiGroups: [gradsharding.dev]
  resources: [aggregationseries]
  verbs: [get, list, watch]
- apiGroups: [gradsharding.dev]
  resources: [aggregationrounds/status, aggregationseries/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [secrets]
  {{- with .Values.rbac.secretNames }}
  resourceNames: {{ toJson . }}
  {{- end }}
  verbs: [get]
{{- $invitations := .Values.rbac.invitationSecrets | default dict }}
{{- if $invitations.enabled }}
{{- if and .Values.rbac.secretNames (not $invitations.names) }}
{{- fail "rbac.invitationSecrets.names is required with rbac.secretNames, or the operator could read every Secret again: list each member's secretName" }}
{{- end }}
- apiGroups: [""]
  resources: [secrets]
  {{- with $invitations.names }}
  resourceNames: {{ toJson . }}
  {{- end }}
  verbs: [get, patch]
{{- end }}
- apiGroups: [""]
  resources: [events]
  verbs: [create, list]
- apiGroups: [""]
  resources: [pods]
  verbs: [list, delete]
- apiGroups: [serving.knative.dev]
  resources: [services]
  verbs: [get, list, create, patch, delete]
- apiGroups: [serving.knative.dev]
  resources: [revisions]
  verbs: [get]
{{- end -}}
