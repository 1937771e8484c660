{{/* Kubernetes appends 11 characters to a StatefulSet's name in a label, which may have 63. */}}
{{- define "streamcast.name" -}}
{{ .Release.Name | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "streamcast.labels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}
