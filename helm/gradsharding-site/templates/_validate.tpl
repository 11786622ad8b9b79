{{/* The rules for which the schema's message would not name the fix */}}
{{- define "gradsharding-site.validate" -}}
{{- $values := .Values -}}
{{- if not (and $values.image.repository (or $values.image.tag $values.image.digest)) -}}
{{- fail "set image.repository, and image.tag or image.digest, to an image with your training code and gradsharding" -}}
{{- end -}}
{{- if regexMatch ":[^/]*$" $values.image.repository -}}
{{- fail "image.repository ends with a tag: move that to image.tag" -}}
{{- end -}}
{{- $joins := not (empty $values.join.exec) -}}
{{- range $values.join.args -}}
{{- if and (not $values.command) (regexMatch "^--(function|evaluate|test)(=|$)" .) -}}
{{- $joins = true -}}
{{- end -}}
{{- end -}}
{{- if ne $joins (empty $values.command) -}}
{{- fail "set either join.exec, for a trainer that runs once per round, or command, for a script with federate or Site" -}}
{{- end -}}
{{- if and $values.command $values.join.args -}}
{{- fail "join.args has no effect with command: put the script's arguments into command" -}}
{{- end -}}
{{- range $values.join.args -}}
{{- if regexMatch "^--(urls|dir|exec|identity|roster)(=|$)" . -}}
{{- fail (printf "remove %s from join.args: the chart sets it from invitation, state, join.exec and secure" .) -}}
{{- end -}}
{{- end -}}
{{- if ne (empty $values.secure.keySecretName) (empty $values.secure.roster) -}}
{{- fail "secure aggregation needs both secure.keySecretName and secure.roster" -}}
{{- end -}}
{{- if eq (toString $values.data.existingClaim) (include "gradsharding-site.stateClaim" .) -}}
{{- fail "data.existingClaim is also the claim for the state: remove it, and read the data from /state" -}}
{{- end -}}
{{- range $values.volumes -}}
{{- if has .name (list "state" "invitation" "tmp" "shm" "key" "ca" "data") -}}
{{- fail (printf "the chart reserves the volume name %s: choose another in volumes and volumeMounts" .name) -}}
{{- end -}}
{{- end -}}
{{- range $values.volumeMounts -}}
{{- if has .mountPath (list "/state" "/tmp" "/dev/shm") -}}
{{- fail (printf "the chart already mounts %s: remove it from volumeMounts" .mountPath) -}}
{{- end -}}
{{- end -}}
{{- $own := include "gradsharding-site.ownLabels" . | fromYaml -}}
{{- range $name, $_ := $values.commonLabels -}}
{{- if or (hasKey $own $name) (regexMatch `^(batch\.kubernetes\.io/)?(job-name|controller-uid)$` $name) -}}
{{- fail (printf "commonLabels cannot set %s, which is reserved for the chart or Kubernetes: remove it, or choose another name" $name) -}}
{{- end -}}
{{- end -}}
{{- if and $values.proxy.url (not (regexMatch "^http://[^@\\s]+$" $values.proxy.url)) -}}
{{- fail "proxy.url must be http://HOST:PORT. For a proxy with a password, set HTTPS_PROXY from a Secret in env" -}}
{{- end -}}
{{- end -}}
