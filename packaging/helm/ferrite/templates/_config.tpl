{{/* Ferrite's configuration file. It must not depend on `replicas`, or scaling would restart every pod. */}}
{{- define "ferrite.config" -}}
{{- $listen := .Values.listenAddress -}}
{{- $config := dict
  "server" (dict
    "data-dir" "/var/lib/ferrite/data"
    "addr" (printf "%s:20160" $listen)
    "status-addr" (printf "%s:20180" $listen)
    "allow-insecure" .Values.allowInsecure)
  "pd" (dict
    "addr" (printf "%s:2379" $listen)
    "replicas" (include "ferrite.replicasPerRegion" . | int)
    "location-labels" (ternary (list "zone" "host") (list "host") .Values.placement.zones))
-}}
{{- $overrides := include "ferrite.options" .Values.config | fromJson -}}
{{- /* The server shrinks its other budgets to fit this cache. Below 2 GiB, they would be too small for a scan of a region. */ -}}
{{- with dig "limits" "memory" "" .Values.resources -}}
{{- $limit := include "ferrite.mebibytes" . | int -}}
{{- if and (ge $limit 2048) (not (hasKey $overrides "server.memory-limit")) -}}
{{- $_ := set $config "engine" (dict "cache-size" (printf "%dMiB" (div (mul $limit 2) 5))) -}}
{{- end -}}
{{- end -}}
{{- if .Values.tls.secretName -}}
{{- $_ := set $config "security" (dict
  "ca-path" "/run/ferrite/tls/ca.crt"
  "cert-path" "/run/ferrite/tls/tls.crt"
  "key-path" "/run/ferrite/tls/tls.key"
  "peer-allowed-cn" (list .Values.tls.nodeName)
  "admin-allowed-cn" (append .Values.tls.adminNames .Values.tls.nodeName)
  "metrics-allowed-cn" .Values.tls.metricsNames)
-}}
{{- end -}}
{{- $sections := dict -}}
{{- range $name, $value := mergeOverwrite (include "ferrite.options" $config | fromJson) $overrides -}}
{{- $path := splitList "." $name -}}
{{- $section := initial $path | join "." | required (printf "config.%s is %v; name a section and an option" $name $value) -}}
{{- $_ := set $sections $section (set (get $sections $section | default dict) (last $path) $value) -}}
{{- end -}}
{{- range $section, $options := $sections }}
[{{ $section }}]
{{- /* `toToml` would write integers as floats. JSON's scalars and lists are valid TOML. */}}
{{- range $key, $value := $options }}
{{ toJson $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{ end }}

{{/* Flattens nested settings to a JSON object with dotted names, so that `a: {b: 1}` equals `a.b: 1`. Null means unset. */}}
{{- define "ferrite.options" -}}
{{- $options := dict -}}
{{- range $key, $value := . -}}
{{- if kindIs "map" $value -}}
{{- range $name, $inner := include "ferrite.options" $value | fromJson -}}
{{- $_ := set $options (printf "%s.%s" $key $name) $inner -}}
{{- end -}}
{{- else if not (kindIs "invalid" $value) -}}
{{- $_ := set $options $key $value -}}
{{- end -}}
{{- end -}}
{{- toJson $options -}}
{{- end }}

{{/* Converts a quantity such as 4Gi or 1.5G to MiB. */}}
{{- define "ferrite.mebibytes" -}}
{{- $units := dict "Mi" 1.0 "Gi" 1024.0 "Ti" 1048576.0 "M" 0.95 "G" 953.0 "T" 953674.0 -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{- if not (hasKey $units $unit) }}{{ fail (printf "resources.limits.memory is %v; use a unit such as Mi or Gi" .) }}{{ end -}}
{{- mulf (trimSuffix $unit . | float64) (get $units $unit) | int -}}
{{- end }}
