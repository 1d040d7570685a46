{{- $isShared := and .Values.database.url (eq .Values.persistence.accessMode "ReadWriteMany") }}
{{- if and (gt (int .Values.replicas) 1) (not $isShared) }}
{{- fail "Replicas must share their database and keys. Set database.url and persistence.accessMode=ReadWriteMany." }}
{{- end }}
{{- if ne (empty .Values.database.url) (empty .Values.database.ownerSecret) }}
{{- fail "The external database is incomplete. Set both database.url and database.ownerSecret." }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "postseal.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  strategy:
    type: {{ if $isShared }}RollingUpdate{{ else }}Recreate{{ end }}
  selector:
    matchLabels: {{- include "postseal.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "postseal.labels" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      # Service links would set POSTSEAL_PORT and other variables that postseal refuses.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 120
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      affinity: {{ toJson .Values.affinity }}
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- if .Values.database.url }}
      initContainers:
        - name: migrate
          args: [migrate]
          {{- include "postseal.container" . | nindent 10 }}
            - name: POSTSEAL_DATABASE_URL
              valueFrom:
                secretKeyRef: {name: {{ quote .Values.database.ownerSecret }}, key: url}
      {{- end }}
      containers:
        - name: postseal
          args: [serve]
          {{- include "postseal.container" . | nindent 10 }}
            {{- with .Values.database.url }}
            - name: POSTSEAL_DATABASE_URL
              value: {{ quote . }}
            {{- end }}
          ports:
            - {name: http, containerPort: {{ (.Values.settings).port | default 8080 }}}
          # Crash recovery of the embedded database can take 15 minutes.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 480
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 5
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: {{ .Values.persistence.existingClaim | default .Release.Name }}
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
