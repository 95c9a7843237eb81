{{/*
A JSON list with the effective values of each relay. Other templates read this list
instead of .Values.relays, so that inheritance and validation are in one place.
*/}}
{{- define "walferry.relays" -}}
{{- $shared := omit .Values "relays" "command" "podMonitor" "prometheusRule" "dashboards" "global" "enabled" -}}
{{- if eq (toString .Values.enabled) "false" -}}
  {{- fail (printf "`enabled: false` needs `condition: %s.enabled` in the parent chart's dependency" .Chart.Name) -}}
{{- end -}}
{{- $sensitive := .Files.Get "files/sensitive.json" | mustFromJson -}}
{{- range $name := list "CDC_NAME" "CDC_SLOT__NAME" "CDC_SLOT__PUBLICATION" -}}
  {{- range $kind := list "settings" "secretSettings" -}}
    {{- if hasKey (get $shared $kind | default dict) $name -}}
      {{- fail (printf "%s identifies one relay and cannot be shared: move it into the `settings` of an entry of `relays`" $name) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- $relays := list -}}
{{- $owners := dict -}}
{{- range $entry := .Values.relays -}}
  {{- $relay := mergeOverwrite (deepCopy $shared) (omit (deepCopy $entry) "settings" "secretSettings" "secretFiles") -}}
  {{- $fullname := $entry.fullnameOverride | default (printf "%s-%s" $.Release.Name $entry.name | replace "." "-") -}}
  {{- $slot := printf "walferry_%s" $entry.name | replace "-" "_" -}}
  {{- $identity := dict "settings" (dict "CDC_NAME" $entry.name "CDC_SLOT__NAME" $slot "CDC_SLOT__PUBLICATION" $slot) -}}
  {{- $layers := list $shared $identity $entry -}}
  {{- $initLayers := concat $layers (list $shared.init ($entry.init | default dict)) -}}
  {{- $_ := set $relay "env" (include "walferry.environment" $layers | fromJson) -}}
  {{- $_ := set $relay "initEnv" (include "walferry.environment" $initLayers | fromJson) -}}
  {{- include "walferry.refuseSecrets" (list $sensitive $relay.env) -}}
  {{- include "walferry.refuseSecrets" (list $sensitive $relay.initEnv) -}}
  {{- $_ := set $relay "fullname" $fullname -}}
  {{- $_ := set $relay "release" $.Release.Name -}}
  {{- if $relay.serviceAccountAnnotations -}}
    {{- if $relay.serviceAccountName -}}
      {{- fail (printf "relay %s: `serviceAccountName` names an existing account, and `serviceAccountAnnotations` creates one; set only one of them" $entry.name) -}}
    {{- end -}}
    {{- $_ := set $relay "serviceAccountName" $fullname -}}
  {{- end -}}

  {{- if not $relay.image -}}
    {{- fail (printf "relay %s has no image: build the Dockerfile, push it, and set the value `image`" $entry.name) -}}
  {{- end -}}
  {{- /* A Job's name becomes a label value: 63 characters, 14 of them for the suffix. */ -}}
  {{- if gt (len $fullname) 49 -}}
    {{- fail (printf "relay %s: the name %s is longer than 49 characters; set a shorter `fullnameOverride` in its entry" $entry.name $fullname) -}}
  {{- end -}}
  {{- if not (regexMatch ":[0-9]+$" ($relay.env.settings.CDC_HTTP__LISTEN | default "")) -}}
    {{- fail (printf "relay %s: the probes need CDC_HTTP__LISTEN in `settings`, such as 0.0.0.0:8080" $entry.name) -}}
  {{- end -}}
  {{- range $claim := include "walferry.claims" $relay | fromJsonArray -}}
    {{- $key := printf "%s %s" $claim.what $claim.scope -}}
    {{- if hasKey $owners $key -}}
      {{- fail (printf "relays %s and %s both have the %s; %s" (get $owners $key) $entry.name $claim.what ($claim.remedy | default "give each its own")) -}}
    {{- end -}}
    {{- $_ := set $owners $key $entry.name -}}
  {{- end -}}
  {{- $relays = append $relays $relay -}}
{{- end -}}
{{- toJson $relays -}}
{{- end -}}

{{/*
A JSON list of what no other relay may have within the same scope. A setting that is null
counts with walferry's default. {database} is not filled in: the DSN may be a secret, and
shards often have the same database name.
*/}}
{{- define "walferry.claims" -}}
{{- $slot := include "walferry.setting" (list .env "CDC_SLOT__NAME") | default "walferry" -}}
{{- $name := include "walferry.setting" (list .env "CDC_NAME") | default "{database}.{slot}" | replace "{slot}" $slot -}}
{{- $spellOut := "" -}}
{{- if contains "{database}" $name -}}
  {{- $spellOut = "set CDC_NAME in each entry's `settings`, for an existing relay to the name that `cdc status` shows" -}}
{{- end -}}
{{- list
  (dict "what" (printf "name %s" .name))
  (dict "what" (printf "fullnameOverride %s" .fullname))
  (dict "what" (printf "slot %s" $slot) "scope" (include "walferry.server" .) "remedy" "on one Postgres server, each needs its own CDC_SLOT__NAME")
  (dict "what" (printf "CDC_NAME %s" $name) "remedy" $spellOut)
  | toJson -}}
{{- end -}}

{{/* The value of a setting or the reference to its Secret, given (environment, name). */}}
{{- define "walferry.setting" -}}
{{- with get (first .).secretSettings (last .) }}from Secret {{ .name }}/{{ .key }}
{{- else }}{{ get (first .).settings (last .) }}
{{- end -}}
{{- end -}}

{{/*
Text that is equal for two relays whose values point to the same Postgres server: the
DSN's host and port, or else whatever may supply them.
*/}}
{{- define "walferry.server" -}}
{{- $dsn := get .env.settings "CDC_POSTGRES__DSN" -}}
{{- $parts := list (regexReplaceAll "^.*[/@]" (regexFind "://[^/?]*" $dsn) "") -}}
{{- range regexFindAll "\\b(host|hostaddr|port|service)\\s*=\\s*[^\\s&]+" $dsn -1 | sortAlpha -}}
  {{- $parts = append $parts (splitList "=" . | last | trim | trimAll "'") -}}
{{- end -}}
{{- with compact $parts -}}
  {{- join ":" . | lower | trimSuffix ":5432" -}}
{{- else -}}
  {{- range $name := list "PGHOST" "PGHOSTADDR" "PGPORT" "PGSERVICE" -}}
    {{- include "walferry.setting" (list $.env $name) }} {{ end -}}
  {{- toJson (list (get .env.secretSettings "CDC_POSTGRES__DSN") .envFrom) -}}
{{- end -}}
{{- end -}}

{{/*
Merges a list of layers into {settings, secretSettings, secretFiles}. The last layer that
names a variable wins, whichever of the three maps it uses.
*/}}
{{- define "walferry.environment" -}}
{{- $merged := dict "settings" dict "secretSettings" dict "secretFiles" dict -}}
{{- range $layer := . -}}
  {{- range $kind := keys $merged -}}
    {{- range $name, $_ := get $layer $kind | default dict -}}
      {{- range $variables := $merged }}{{ $_ := unset $variables $name }}{{ end -}}
    {{- end -}}
  {{- end -}}
  {{- range $kind, $variables := $merged -}}
    {{- range $name, $value := get $layer $kind | default dict -}}
      {{- if not (kindIs "invalid" $value) }}{{ $_ := set $variables $name $value }}{{ end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range $name, $value := $merged.settings -}}
  {{- $text := include "walferry.text" $value -}}
  {{- /* YAML reads an unquoted on or off as a boolean. */ -}}
  {{- if and (hasPrefix "CDC_ALARMS__" $name) (kindIs "bool" $value) -}}
    {{- $text = ternary "on" "off" $value -}}
  {{- end -}}
  {{- $_ := set $merged.settings $name $text -}}
{{- end -}}
{{- range $name, $_ := $merged.secretFiles -}}
  {{- $_ := set $merged.settings $name (printf "%s/%s" (include "walferry.secretFolder" .) $name) -}}
{{- end -}}
{{- toJson $merged -}}
{{- end -}}

{{/* A YAML value as text. toString would print 33554432 as 3.3554432e+07. */}}
{{- define "walferry.text" -}}
{{- if kindIs "string" . }}{{ . }}
{{- else if kindIs "slice" . }}{{ join "," . }}
{{- else }}{{ toRawJson . }}
{{- end -}}
{{- end -}}

{{- define "walferry.secretFolder" }}/run/secrets/settings{{ end -}}

{{- define "walferry.releaseLabels" -}}
app.kubernetes.io/name: walferry
app.kubernetes.io/instance: {{ quote . }}
{{- end -}}

{{- define "walferry.labels" -}}
{{ include "walferry.releaseLabels" .release }}
walferry/relay: {{ quote .name }}
{{- end -}}
