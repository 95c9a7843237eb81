{{- with .Values.command.relay }}
{{- if $.Release.IsUpgrade }}
  {{- fail "`command` is not part of a release: use it with `helm template --show-only templates/command.yaml`" }}
{{- end }}
{{- $relays := dict }}
{{- range include "walferry.relays" $ | fromJsonArray }}{{ $_ := set $relays .name . }}{{ end }}
{{- $relay := get $relays . }}
{{- if not $relay }}
  {{- fail (printf "command.relay: there is no relay %s; the values have: %s" . (keys $relays | sortAlpha | join ", ")) }}
{{- end }}
{{ include "walferry.oneOffJob" (dict "kind" "command" "relay" $relay "env" $relay.env "args" $.Values.command.args) }}
{{- end }}
