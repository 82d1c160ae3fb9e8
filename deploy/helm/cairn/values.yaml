# docs/kubernetes.md explains these values with examples.

# For `condition: cairn.enabled` in a chart that has this one as a dependency. This chart doesn't read it.
enabled: true

# Prefix of all names, and the name of the cluster. Choose it at the installation. Empty: from the name of the release.
fullnameOverride: ""

# Built with deploy/image/Containerfile. An empty tag is the chart's appVersion. A digest (sha256:...) goes before the tag. For a private
# registry: pullSecrets: [{name: SECRET}].
image: {repository: cairn, tag: "", digest: "", pullPolicy: IfNotPresent, pullSecrets: []}

# For the Pods of all roles. Each role has the same three values, which go before these. `env` is a list, as in a container.
podAnnotations: {}
podLabels: {}
env: []

# true: listen at IPv6 addresses too, for clusters whose Pods have no IPv4 address. docs/connect.md#ipv6 has the engines' flags.
ipv6: false

# Memory and CPU requests follow from the size of the fleet: engine ranks, KV blocks that each can cache, and different
# tokenizers. Models with equal tokenizers, such as fine-tunes, count once.
fleet: {workers: 64, blocksPerWorker: 100000, tokenizers: 1}

# Which Pods are engines. Agents read everything else from the engines.
engines:
  # A Pod is an engine if it matches one of these label selectors. The defaults match the guides of llm-d, KServe and production-stack.
  selectors:
    - llm-d.ai/inference-serving=true
    - llm-d.ai/role,!llm-d.ai/inference-serving
    - helm-release-name,model
  # Namespaces of the Pods. Empty: the namespace of this release. ["*"]: all, which needs cluster-wide read access to Pods.
  namespaces: []
  # Ports of the engines' HTTP API: names, numbers or ranges such as 8200-8207, separated by commas. Empty: the first port of each Pod, and
  # those of the other ranks if its name is like rank0. A Pod's annotation cairn/port takes precedence.
  port: ""
  # InferencePools, as NAME or NAMESPACE/NAME. If there is one, their selectors and targetPorts replace the three values above.
  inferencePools: []
  # Secret of yours whose key `api-key` has the engines' --api-key, if they have one. Clients must then send that key, unless they are tenants.
  apiKeySecret: ""
  # Let agents set the deletion cost of the engines' Pods, so that a scale-in removes the engine that loses the least. This gives agents the
  # right to patch all Pods in the engines' namespaces.
  deletionCost: false
  # A label of nodes, such as topology.kubernetes.io/zone. KV then moves only between engines whose nodes have the same value. This gives
  # agents the right to get nodes, so Helm needs rights in the whole cluster.
  transferDomainNodeLabel: ""
  # Let vLLM engines fetch cached blocks from each other's CPU memory, at port 5710 of their Pods, or at a port named kv-peer. The notes of
  # the installation name the engines' flags.
  peerFetch: false

# Tokens, the secret of the tenants' salts, and the TLS certificate. By default the chart generates them once.
credentials:
  # Secret of yours with tls.crt, tls.key and ca.crt, unless you use cert-manager. It also needs tenant-secret, and the keys that `tokens`
  # names. Make each of these with `openssl rand -hex 32`.
  existingSecret: ""
  # separate: each role has its own token, in the keys cluster-token, agent-token, router-token, operator-token and metrics-token.
  # auto: separate, unless there is an existingSecret, or the release is from 0.11.0 or older. All Pods then share the key `token`.
  # both: a step from one token to separate ones. docs/kubernetes.md has the steps.
  tokens: auto
  # Let cert-manager issue and renew the certificate, from an issuer of yours (issuerRef) or a new self-signed one.
  certManager: {enabled: false, issuerRef: {}}

# For each role, `config` adds settings to its file (`cairn ROLE --print-config` lists them), and `volumes` and `volumeMounts` add the files
# that these settings name. The file already has the section [security], and [kubernetes] or [metrics] if the role has them. Write more of
# their settings above all sections, as in: security.tls_client_ca_file = "/etc/clients/ca.crt".
# `resources` replaces the computed requests. `pod` adds fields to the Pods' spec, such as nodeSelector, tolerations or priorityClassName, or
# replaces the chart's, such as securityContext, or affinity and topologySpreadConstraints, which spread index nodes and routers.
index:
  # 1, 3 or 5. New nodes join by themselves. Before an upgrade to fewer, remove the others with `cairn members remove`, and confirm it
  # with membersRemoved.
  replicas: 3
  membersRemoved: false
  # Disks on which fdatasync is durable. Kubernetes doesn't let an upgrade change them; docs/kubernetes.md says how to enlarge them.
  storage: {size: 10Gi, className: ""}
  # Creates a PriorityClass, with which index nodes are scheduled before other Pods and evicted after them. It belongs to no namespace, so
  # Helm needs rights in the whole cluster. To use a class of yours, set pod.priorityClassName.
  priorityClass: {create: false, value: 1000000}
  config: ""
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  podLabels: {}
  env: []
  resources: {}
  pod: {}

router:
  # A number, or `auto`: one for each 200 of fleet.workers, plus one.
  replicas: auto
  # Replaces `replicas`. Needs the metrics server.
  autoscaling: {enabled: false, minReplicas: auto, maxReplicas: 10, cpuPercent: 70}
  service: {type: ClusterIP, port: 443, annotations: {}}
  # true: serve clients without any credential. Required unless engines.apiKeySecret is set, or there are tenants or client certificates.
  open: false
  # Tenants, pools and the queue as TOML: [[tenant]], [[pool]] and [queue], with absolute paths. --set-file router.fleet=fleet.toml reads
  # a file. A change replaces no Pod, whereas one of `config` replaces all routers. `cairn config check values.yaml` checks both.
  fleet: ""
  # Longest time that a stopping router waits for its streams.
  drainSeconds: 300
  config: ""
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  podLabels: {}
  env: []
  resources: {}
  pod: {}

# Lets the routers pick endpoints for a gateway, at the Service NAME-picker and port 9002. docs/gateways.md has the steps.
picker:
  # Needs networkPolicy.gateways: gateways send no token.
  enabled: false
  # self-signed, security (the chart's certificate) or "off".
  tls: self-signed
  # Whether routers read the InferenceObjectives of the InferencePools, for priorities.
  objectives: true
  # Creates an InferencePool, named like the release, with these Pods and ports. Its Pods are the engines.
  pool: {create: false, matchLabels: {}, targetPorts: [8000], failureMode: FailClose}

agent:
  # DaemonSet: one agent per node, for the engines there. Deployment: one agent for up to 256 engines on all nodes.
  kind: DaemonSet
  # Directory on the node for what the agent knows of its engines' caches. User 65532 must be able to write to it, and the namespace's Pod
  # security level must be `privileged`. Empty: a new agent lets the engines repeat their latest events instead.
  hostPath: ""
  config: ""
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  podLabels: {}
  env: []
  resources: {}
  pod:
    tolerations: [{key: nvidia.com/gpu, operator: Exists}]

# A directory in which the engines store KV blocks. Agents keep it within its size. docs/tiering.md has the engines' flags and their memory
# limit. Each engine writes to POOL/REVISION in it.
directory:
  # 0: no directory.
  sizeGiB: 0
  # Path on each node: in CPU memory, on a local disk, or on a network file system. Agents then run as root, and the namespace's Pod security
  # level must be `privileged`.
  path: /dev/shm/cairn-tier
  # A PersistentVolumeClaim with ReadWriteMany that all engines mount, instead of `path`. Agents then run as `user`, without root.
  claim: ""
  # Id of the engines' user, who gets the directory. 0: root with `path`, and the agents' usual user with `claim`.
  user: 0
  # Usual size of a file, from which the agents' memory request follows. 256 tokens of an 8B model take 32 MiB.
  fileMiB: 32

# A store for KV blocks in the CPU memory of each node, as the L2 of LMCache's server with the adapter "valkey". docs/lmcache.md has its
# settings. LMCache 0.5.7 needs vLLM 0.32 or 0.33. Give the engines' Pods the label cairn/revision, or they share nothing.
# Don't use resp:// or valkey://: they can load or store the KV cache of another prompt.
tier:
  enabled: false
  # Memory for blocks on each node. The Pod's memory request and limit follow from it.
  memoryMiB: 16384
  # Secret of yours whose key `password` is from `openssl rand -hex 32`. Empty: the chart generates one, named like the DaemonSet.
  passwordSecret: ""
  # LMCache's chunk size and hash, by which agents recognise the blocks. They detect blake3, the default of LMCache's server. With
  # PYTHONHASHSEED=N on the engines, add "; seed=N".
  chunks: chunk=256; hash=builtin
  config: ""
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  podLabels: {}
  env: []
  resources: {}
  pod:
    tolerations: [{key: nvidia.com/gpu, operator: Exists}]

# Restricts who can connect to the index nodes, and to which ports of the other Pods.
networkPolicy:
  enabled: true
  # Who can send requests to the routers, as `from` in a NetworkPolicy. Empty: everybody.
  # Example: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: apps}}}]
  clients: []
  # Who can use the picker, in the same form. Empty isn't allowed with picker.enabled.
  gateways: []

monitoring:
  # For the Prometheus operator: scrape all Pods, and load the alert rules.
  serviceMonitor: false
  alertRules: false
  # ConfigMap with the dashboard, for Grafana's sidecar.
  dashboard: false
  # Labels of these objects, if your Prometheus or Grafana selects by label.
  labels: {}
