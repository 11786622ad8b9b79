{{/*
Parts shared by the operator's pod and the test pod.

`helm upgrade --reuse-values` ignores this chart's values.yaml, so every value that an earlier release lacks needs a
default in the templates.
*/}}

{{/* The service account, pull secrets and scheduling fields of a pod spec */}}
{{- define "gradsharding.podPlacement" -}}
serviceAccountName: {{ include "gradsharding.serviceAccount" . }}
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with .Values.operator.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .Values.operator.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
tolerations: {{- include "gradsharding.tolerations" . | nindent 2 }}
{{- with .Values.operator.affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/*
The user's tolerations, and a short one for each taint of a dead node that they do not cover. With the default of
Kubernetes, all rounds would stop for five minutes.
*/}}
{{- define "gradsharding.tolerations" -}}
{{- $given := .Values.operator.tolerations | default list -}}
{{- $all := $given -}}
{{- range $taint := list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" -}}
  {{- $isCovered := false -}}
  {{- range $given -}}
    {{- /* An empty key or effect matches every taint. */ -}}
    {{- if and (eq (.key | default $taint) $taint) (eq (.effect | default "NoExecute") "NoExecute") -}}
      {{- $isCovered = true -}}
    {{- end -}}
  {{- end -}}
  {{- if not $isCovered -}}
    {{- $all = append $all (dict "key" $taint "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 10) -}}
  {{- end -}}
{{- end -}}
{{- toYaml $all -}}
{{- end -}}

{{/* The operator's settings, as entries of a container's `env` */}}
{{- define "gradsharding.env" -}}
- {name: GRADSHARDING_REDUCER_IMAGE, value: {{ include "gradsharding.image" (dict "image" .Values.functions.image "root" .) | quote }}}
{{- /* A space represents an empty list, because an empty variable counts as unset. */}}
- {name: GRADSHARDING_ALLOWED_ENDPOINTS, value: {{ join " " .Values.allowedEndpoints | default " " | quote }}}
- {name: GRADSHARDING_AMBIENT_CREDENTIALS, value: {{ .Values.ambientCredentials | quote }}}
- {name: GRADSHARDING_STORE_PROXY, value: {{ .Values.storeProxy | default false | quote }}}
- {name: GRADSHARDING_SERIES_METRICS, value: {{ .Values.metrics.perSeries | default false | quote }}}
- {name: GRADSHARDING_COMMON_LABELS, value: {{ include "gradsharding.commonLabels" . | quote }}}
- {name: GRADSHARDING_LAMBDA_FUNCTIONS, value: {{ join " " .Values.lambda.functions | default " " | quote }}}
- {name: GRADSHARDING_IDLE_FUNCTION_SECONDS, value: {{ .Values.functions.idleSeconds | int | quote }}}
- {name: GRADSHARDING_FUNCTION_CPU_REQUEST, value: {{ .Values.functions.cpuRequest | quote }}}
- {name: GRADSHARDING_FUNCTION_PULL_SECRETS, value: {{ toJson .Values.functions.pullSecrets | quote }}}
- {name: GRADSHARDING_FUNCTION_NODE_SELECTOR, value: {{ toJson .Values.functions.nodeSelector | quote }}}
- {name: GRADSHARDING_FUNCTION_TOLERATIONS, value: {{ toJson .Values.functions.tolerations | quote }}}
- {name: GRADSHARDING_FUNCTION_AFFINITY, value: {{ .Values.functions.affinity | default dict | toJson | quote }}}
- {name: GRADSHARDING_FUNCTION_TOPOLOGY_SPREAD, value: {{ .Values.functions.topologySpreadConstraints | default list | toJson | quote }}}
- {name: GRADSHARDING_FUNCTION_PRIORITY_CLASS, value: {{ .Values.functions.priorityClassName | default "" | quote }}}
- {name: GRADSHARDING_FUNCTION_LABELS, value: {{ toJson .Values.functions.labels | quote }}}
- {name: GRADSHARDING_FUNCTION_ANNOTATIONS, value: {{ toJson .Values.functions.annotations | quote }}}
- {name: GRADSHARDING_FUNCTION_START_SECONDS, value: {{ .Values.functions.startSeconds | default 600 | int | quote }}}
- {name: GRADSHARDING_FUNCTION_SECURITY_CONTEXT, value: {{ .Values.functions.securityContext | default dict | toJson | quote }}}
- {name: GRADSHARDING_FUNCTION_POD_SECURITY_CONTEXT, value: {{ .Values.functions.podSecurityContext | default dict | toJson | quote }}}
{{- with .Values.operator.env }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Replace top-level fields and render JSON; null or [] removes a field. Takes: list DEFAULTS OVERRIDES */}}
{{- define "gradsharding.override" -}}
{{- $result := first . -}}
{{- range $name, $value := index . 1 | default dict -}}
{{- $_ := set $result $name $value -}}
{{- end -}}
{{- range $name := keys $result -}}
{{- if has (index $result $name | toJson) (list "null" "[]") -}}
{{- $_ := unset $result $name -}}
{{- end -}}
{{- end -}}
{{- toJson $result -}}
{{- end -}}

{{/* Takes: dict "sysctls" DEFAULT_SYSCTLS "root" $ */}}
{{- define "gradsharding.podSecurityContext" -}}
{{- $operator := .root.Values.operator -}}
{{- $defaults := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") "sysctls" .sysctls -}}
{{- if not $operator.omitUserAndGroup -}}
{{- $defaults = merge $defaults (dict "runAsUser" 65532 "runAsGroup" 65532) -}}
{{- end -}}
{{- include "gradsharding.override" (list $defaults $operator.podSecurityContext) -}}
{{- end -}}

{{- define "gradsharding.securityContext" -}}
{{- $defaults := dict "readOnlyRootFilesystem" true "allowPrivilegeEscalation" false "capabilities" (dict "drop" (list "ALL")) -}}
{{- include "gradsharding.override" (list $defaults .Values.operator.securityContext) -}}
{{- end -}}

{{/* Labels of the test pod, which must not match the selectors of the Deployment or the Service */}}
{{- define "gradsharding.testSelector" -}}
app.kubernetes.io/name: gradsharding-test
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: test
{{- end -}}
