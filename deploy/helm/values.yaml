image:
  repository: ""  # Required: the repository to which you pushed the image.
  tag: ""  # Defaults to the chart's appVersion. Quote a number, or use --set-string.
  pullSecrets: []  # Example: [{name: my-secret}]

# Without a URL, one pod runs the embedded database.
database:
  url: ""  # An external PostgreSQL, without a password: postgresql://owner@host/name
  ownerSecret: ""  # A Secret whose key `url` is that URL with the password. Only migrations receive it.

# More than one replica needs an external database and a ReadWriteMany volume.
replicas: 1

# The volume holds private keys, role passwords and the embedded database. `helm uninstall` keeps it.
persistence:
  size: 20Gi
  accessMode: ReadWriteOnce
  storageClass: ""
  existingClaim: ""

# Settings by their names in docs/settings.md. Example: {trusted_proxies: [10.0.0.0/8]}
settings: {}

# Further variables. Example: [{name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://collector:4318"}]
extraEnv: []

resources:
  requests: {cpu: 500m, memory: 1536Mi}

podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
