{{- define "gradsharding-site.invitationSecret" -}}
{{- .Values.invitation.secretName | default (printf "%s-invitation" .Release.Name) -}}
{{- end -}}

{{- define "gradsharding-site.stateClaim" -}}
{{- .Values.state.existingClaim | default (printf "%s-state" .Release.Name) -}}
{{- end -}}

{{/* A Job's pod is immutable. Under a new name, Helm creates another Job and deletes the old one. */}}
{{- define "gradsharding-site.job" -}}
{{- $inputs := include "gradsharding-site.jobSpec" . | fromYaml -}}
{{- if not .Values.state.existingClaim -}}
{{- /* A full volume has failed the Job, and some drivers grow a volume only when it is mounted again. */ -}}
{{- $_ := set $inputs "stateSize" .Values.state.size -}}
{{- end -}}
{{- $hash := toJson $inputs | sha256sum -}}
{{- printf "%s-%s" .Release.Name (trunc 8 $hash) -}}
{{- end -}}

{{- define "gradsharding-site.image" -}}
{{- $image := .Values.image -}}
{{- if $image.digest -}}
{{- printf "%s@%s" $image.repository $image.digest -}}
{{- else -}}
{{- printf "%s:%s" $image.repository $image.tag -}}
{{- end -}}
{{- end -}}

{{/* Without the chart's version, which alone must not interrupt the training */}}
{{- define "gradsharding-site.ownLabels" -}}
{{- $labels := dict "app.kubernetes.io/name" "gradsharding-site" -}}
{{- $_ := set $labels "app.kubernetes.io/instance" .Release.Name -}}
{{- $_ = set $labels "app.kubernetes.io/managed-by" .Release.Service -}}
{{- if .Values.secure.keySecretName -}}
{{- /* On restored state, a secure site could enter a round twice and expose its update. */ -}}
{{- $_ = set $labels "velero.io/exclude-from-backup" "true" -}}
{{- end -}}
{{- toYaml $labels -}}
{{- end -}}

{{- define "gradsharding-site.labels" -}}
{{- $own := include "gradsharding-site.ownLabels" . | fromYaml -}}
{{- merge $own (.Values.labels | default dict) (.Values.commonLabels | default dict) | toYaml -}}
{{- end -}}
