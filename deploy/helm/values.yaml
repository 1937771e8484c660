# kubectl create secret generic streamcast-auth --from-file=policy.toml --from-file=keys.json
# helm install streamcast deploy/helm --set image.repository=REGISTRY/streamcast-uring

image:
  # Build it from deploy/Containerfile and push it to your registry.
  repository: streamcast-uring
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent

# Contents of streamcast.toml. The chart sets the listen address, the data root and the paths of the secrets.
config: |
  [[stream]]
  name = "events"
  durable = true

auth:
  # Secret with `policy.toml` and `keys.json`. Changes apply as soon as Kubernetes updates the mounted files.
  secretName: streamcast-auth
  # Set this to false if the secret has no `keys.json`.
  apiKeys: true
  # Run without authentication. Anything that can reach the pod may read and write every stream.
  insecure: false

tls:
  # Secret of type kubernetes.io/tls, such as cert-manager writes. Renewals need no restart. Default: no TLS.
  secretName: ""

service:
  type: ClusterIP
  port: 8765

persistence:
  size: 20Gi
  # Use block storage, never a network file system. Default: the cluster's default class.
  storageClassName: ""

# The broker sizes its buffers to fit the memory limit. It runs a thread on up to eight of the cores that it sees, so set
# `cores` in `config` unless the node uses the static CPU manager policy.
resources:
  requests: {cpu: "2", memory: 1Gi}
  limits: {memory: 1Gi}

# RuntimeDefault forbids io_uring, so the broker runs on epoll. For io_uring, install the output of deploy/seccomp on the
# nodes and use `{type: Localhost, localhostProfile: FILE}`.
seccompProfile:
  type: RuntimeDefault

# Time allowed for recovery at startup.
startupTimeoutSeconds: 600
# Must exceed stop_timeout_s in `config` (default 10 s).
terminationGracePeriodSeconds: 30

# An existing service account, such as one with an IAM role for S3. Default: that of the namespace.
serviceAccountName: ""

# Extra environment variables, such as S3 credentials, in the format of a container's `env`.
env: []
podAnnotations: {}
nodeSelector: {}
tolerations: []
