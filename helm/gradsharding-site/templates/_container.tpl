{{/* Quote a text for `command` or `env`, in which Kubernetes would expand $(NAME) and shorten $$ */}}
{{- define "gradsharding-site.literal" -}}
{{- replace "$" "$$" . | toJson -}}
{{- end -}}

{{/* The launcher, followed by `join` or the user's script */}}
{{- define "gradsharding-site.command" -}}
{{- $python := .Values.image.python -}}
{{- $launcher := list $python "-m" "gradsharding.cli.pod" "--state=/state" "--termination-log=/dev/termination-log" -}}
{{- $join := list $python "-m" "gradsharding" "join" "--urls=/etc/gradsharding/invitation/invitation.json" "--dir=/state/join" -}}
{{- with .Values.secure.roster -}}
{{- $launcher = append $launcher "--key=/etc/gradsharding/key/site.key" -}}
{{- $join = concat $join (list "--identity=/state/site.key" (print "--roster=" .)) -}}
{{- end -}}
{{- with .Values.join.exec -}}
{{- $join = append $join (print "--exec=" .) -}}
{{- end -}}
{{- $join = concat $join (.Values.join.args | default list) -}}
{{- range concat $launcher (list "--") (.Values.command | default $join) }}
- {{ include "gradsharding-site.literal" . }}
{{- end -}}
{{- end -}}

{{- define "gradsharding-site.env" -}}
{{- /* Without USER, PyTorch fails for a user that is not in the image's /etc/passwd. */ -}}
{{- $env := dict "HOME" "/state" "USER" "site" "PYTHONUNBUFFERED" "1" -}}
{{- $_ := set $env "GRADSHARDING_INVITATION" "/etc/gradsharding/invitation/invitation.json" -}}
{{- $_ = set $env "GRADSHARDING_STATE_DIR" "/state/site" -}}
{{- $_ = set $env "GRADSHARDING_GRACE_SECONDS" (.Values.terminationGracePeriodSeconds | int | toString) -}}
{{- with .Values.secure.roster -}}
{{- $_ = set $env "GRADSHARDING_IDENTITY" "/state/site.key" -}}
{{- $_ = set $env "GRADSHARDING_ROSTER" . -}}
{{- end -}}
{{- if .Values.caSecretName -}}
{{- $_ = set $env "AWS_CA_BUNDLE" "/etc/gradsharding/ca/ca.crt" -}}
{{- end -}}
{{- with .Values.proxy.url -}}
{{- $env = merge $env (dict "HTTP_PROXY" . "HTTPS_PROXY" . "http_proxy" . "https_proxy" .) -}}
{{- end -}}
{{- with .Values.proxy.noProxy -}}
{{- $env = merge $env (dict "NO_PROXY" . "no_proxy" .) -}}
{{- end -}}
{{- /* Server-side apply rejects a repeated name, and a lowercase proxy variable would outrank the user's. */ -}}
{{- range .Values.env -}}
{{- $env = omit $env .name (lower .name) -}}
{{- end -}}
{{- range $name, $value := $env }}
- {name: {{ $name }}, value: {{ include "gradsharding-site.literal" $value }}}
{{- end -}}
{{- range .Values.env }}
- {{ toJson . }}
{{- end -}}
{{- end -}}
