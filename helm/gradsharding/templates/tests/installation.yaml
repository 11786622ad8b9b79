{{- $tests := .Values.tests | default dict }}
{{- $name := include "gradsharding.name" . -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ .Release.Namespace }}
  {{- $own := include "gradsharding.testSelector" . | fromYaml }}
  labels: {{- include "gradsharding.withCommonLabels" (dict "own" $own "extra" $tests.podLabels "root" .) | nindent 4 }}
  annotations:
    helm.sh/hook: test
    # Keep the finished pod, because `helm test --logs` reads its log.
    helm.sh/hook-delete-policy: before-hook-creation
    {{- with $tests.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  {{- include "gradsharding.podPlacement" . | nindent 2 }}
  securityContext: {{ include "gradsharding.podSecurityContext" (dict "sysctls" list "root" .) }}
  containers:
    - name: test
      image: {{ include "gradsharding.image" (dict "image" .Values.image "root" .) }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [python3, -m, gradsharding.kube.installation_check]
      args:
        - --operator=http://{{ $name }}.{{ .Release.Namespace }}.svc:8080
        {{- range ternary (list .Release.Namespace) (include "gradsharding.namespaces" . | fromJsonArray) .Values.clusterWide }}
        - --namespace={{ . }}
        {{- end }}
        {{- if not (dig "knative" true $tests) }}
        - --skip-knative
        {{- end }}
      env:
        {{- include "gradsharding.env" . | nindent 8 }}
      resources: {{- toYaml .Values.operator.resources | nindent 8 }}
      securityContext: {{ include "gradsharding.securityContext" . }}
      terminationMessagePolicy: FallbackToLogsOnError
