{{/*
Fails if a secret would be stored in plain text, given (files/sensitive.json, environment).
The message names the variable and never quotes its value.
*/}}
{{- define "walferry.refuseSecrets" -}}
{{- $sensitive := first . -}}
{{- $env := last . -}}
{{- $password := printf `://[^/@:\s]*:[^/@\s]+@|(^|[\s?&])(%s)\s*=` (join "|" $sensitive.dsnOptions) -}}
{{- $token := `(?i)[?&]([\w-]*(token|secret|signature|api[_-]?key)|auth|code|key|sig)=|--(token|password)[= ]` -}}
{{- range $name, $text := $env.settings -}}
  {{- /* The variables of libpq, cloud SDKs and custom sinks have no types, only names. */ -}}
  {{- $suffix := ternary "PASSWORD$" "(PASSWORD|SECRET|SECRET_ACCESS_KEY|TOKEN)$" (hasPrefix "CDC_" $name) -}}
  {{- $isSecret := or (has $name $sensitive.always) (regexMatch $suffix $name) -}}
  {{- /* In a NATS URL, a login without a password is a token, unless a file has the password. */ -}}
  {{- if and (eq $name "CDC_NATS__URL") (contains "@" $text) -}}
    {{- $isSecret = or (not (hasKey $env.settings "CDC_NATS__PASSWORD_FILE")) (regexMatch `:[^,]*@` (replace "://" "" $text)) -}}
  {{- end -}}
  {{- if hasKey $env.secretFiles $name -}}
    {{- if or (has $name $sensitive.always) (has $name $sensitive.withCredentials) -}}
      {{- fail (printf "%s takes a value, not the path of a file; move it from `secretFiles` to `secretSettings`" $name) -}}
    {{- end -}}
  {{- else if and $text (or $isSecret (regexMatch $password $text) (and (has $name $sensitive.withCredentials) (regexMatch $token $text))) -}}
    {{- fail (printf "%s contains a secret, which would be stored as plain text; put it into a Secret, and name that in `secretSettings`" $name) -}}
  {{- end -}}
{{- end -}}
{{- end -}}
