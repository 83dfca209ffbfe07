{{/* Ferrite's configuration file. It must not depend on `replicas`, or scaling would restart every pod. */}}
{{- define "ferrite.config" -}}
{{- $listen := .Values.listenAddress -}}
{{- $config := dict
  "server" (dict
    "data-dir" "/var/lib/ferrite/data"
    "addr" (printf "%s:20160" $listen)
    "entry-addr" (printf "%s:2370" $listen)
    "status-addr" (printf "%s:20180" $listen)
    "allow-insecure" .Values.allowInsecure)
  "pd" (dict
    "addr" (printf "%s:2379" $listen)
    "replicas" (include "ferrite.replicasPerRegion" . | int)
    "location-labels" (ternary (list "zone" "host") (list "host") .Values.placement.zones))
-}}
{{- with dig "limits" "memory" "" .Values.resources -}}
{{- $_ := set $config "engine" (dict "cache-size" (printf "%dMiB" (div (mul (include "ferrite.mebibytes" .) 2) 5))) -}}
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
{{- range $section, $options := mergeOverwrite $config (deepCopy .Values.config) }}
[{{ $section }}]
{{- /* `toToml` would write integers as floats. JSON's scalars and lists are valid TOML. */}}
{{- range $key, $value := $options }}
{{ toJson $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{ end }}

{{/* Converts a quantity such as 4Gi or 1.5G to MiB. */}}
{{- define "ferrite.mebibytes" -}}
{{- $units := dict "Mi" 1.0 "Gi" 1024.0 "Ti" 1048576.0 "M" 0.95 "G" 953.0 "T" 953674.0 -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{- if not (hasKey $units $unit) }}{{ fail (printf "resources.limits.memory is %v; use a unit such as Mi or Gi" .) }}{{ end -}}
{{- mulf (trimSuffix $unit . | float64) (get $units $unit) | int -}}
{{- end }}
