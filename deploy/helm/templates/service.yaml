apiVersion: v1
kind: Service
metadata:
  name: {{ include "streamcast.name" . }}
  labels: {{- include "streamcast.labels" . | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "streamcast.labels" . | nindent 4 }}
  ports:
    - {name: broker, port: {{ .Values.service.port }}, targetPort: broker}
