apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "streamcast.name" . }}
  labels: {{- include "streamcast.labels" . | nindent 4 }}
data:
  streamcast.toml: {{ .Values.config | quote }}
