{{- /*
A generated token or password in Base64. The argument is the value that the Secret has, if any.
Without quotes, a secret needs a digit. A kept one of only letters gets quotes, which aren't a part of its value.
*/}}
{{- define "cairn.generatedSecret" -}}
{{- $known := . | default "" | b64dec -}}
{{- if regexMatch "^[A-Za-z]{48}$" $known -}}
{{ squote $known | b64enc }}
{{- else -}}
{{ . | default (print (randAlphaNum 47) (randNumeric 1) | b64enc) }}
{{- end -}}
{{- end }}
