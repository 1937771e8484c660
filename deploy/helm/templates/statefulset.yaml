{{- $scheme := .Values.tls.secretName | empty | ternary "HTTP" "HTTPS" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "streamcast.name" . }}
  labels: {{- include "streamcast.labels" . | nindent 4 }}
spec:
  # Brokers without [replication] are independent, so a second replica would split each stream.
  replicas: 1
  serviceName: {{ include "streamcast.name" . }}
  selector:
    matchLabels: {{- include "streamcast.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "streamcast.labels" . | nindent 8 }}
      annotations:
        checksum/config: {{ .Values.config | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      # Service links would define STREAMCAST_* variables.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {{ toJson .Values.seccompProfile }}
      containers:
        - name: broker
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - --config=/etc/streamcast/config/streamcast.toml
            - --root=/data/root
            - --listen=0.0.0.0:8765
            {{- if .Values.auth.insecure }}
            - --insecure
            {{- else }}
            - --policy=/etc/streamcast/auth/policy.toml
            {{- if .Values.auth.apiKeys }}
            - --keys=/etc/streamcast/auth/keys.json
            {{- end }}
            {{- end }}
            {{- if .Values.tls.secretName }}
            - --tls-cert=/etc/streamcast/tls/tls.crt
            - --tls-key=/etc/streamcast/tls/tls.key
            {{- end }}
          env: {{ toJson .Values.env }}
          ports:
            - {name: broker, containerPort: 8765}
          # These paths need no credentials or client certificate, and are answered at max_connections too.
          startupProbe:
            httpGet: {path: /healthz, port: broker, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: {{ div .Values.startupTimeoutSeconds 2 | max 1 }}
          readinessProbe:
            httpGet: {path: /readyz, port: broker, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: broker, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/streamcast/config, readOnly: true}
            {{- if not .Values.auth.insecure }}
            - {name: auth, mountPath: /etc/streamcast/auth, readOnly: true}
            {{- end }}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /etc/streamcast/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: config
          configMap: {name: {{ include "streamcast.name" . }}}
        {{- if not .Values.auth.insecure }}
        - name: auth
          secret: {secretName: {{ required "set auth.secretName or auth.insecure" .Values.auth.secretName | quote }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.tls.secretName }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size | quote }}}
