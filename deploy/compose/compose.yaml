# Cairn on one GPU host: an index node, an agent and a router beside your engines. All of them use the host's loopback interface, so
# they need no certificates. A token that the first start makes keeps the host's other users out of the index. The configuration files are
# in ../config; name your engines in agent.toml.
#
#   docker compose up -d                                     # your own engines
#   docker compose --profile vllm up -d                      # and vLLM, with MODEL
#   docker compose --profile tier up -d                      # and a store for KV blocks in CPU memory (docs/lmcache.md)
#   docker compose --profile demo up -d                      # a simulated engine instead: needs no GPU
#   docker compose --profile monitoring up -d                # and Prometheus and Grafana on ports 9090 and 3000
#   docker compose exec router cairn status                  # commands in the containers have the token
#   docker compose --profile "*" down                        # stop everything
name: cairn

x-cairn: &cairn
  image: ${CAIRN_IMAGE:-cairn:0.12.0}
  network_mode: host
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A router finishes its streams for up to 30 seconds.
  stop_grace_period: 40s

x-cluster: &cluster
  <<: *cairn
  depends_on: {token: {condition: service_completed_successfully}}
  environment: &token {CAIRN_CLUSTER_TOKEN_FILE: /run/cairn/token}

services:
  # Makes the cluster token once, unless ../config/token has one of yours. Cairn's image has no shell.
  token:
    image: ${BUSYBOX_IMAGE:-busybox:1.37}
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # The volume belongs to root, and Cairn reads the token as a member of this group.
    user: "0:65532"
    command:
      - sh
      - -ec
      - |
        cd /run/cairn
        if [ -e /etc/cairn/token ]; then
          ln -sf /etc/cairn/token token
        elif [ ! -s token ]; then
          umask 027
          od -An -v -N32 -tx1 /dev/urandom | tr -d ' \n' > new
          mv new token
        fi
    volumes: ["../config:/etc/cairn:ro", "token:/run/cairn"]

  index:
    <<: *cluster
    command: [index, --config, /etc/cairn/index.toml]
    volumes: ["../config:/etc/cairn:ro", "token:/run/cairn:ro", "index:/var/lib/cairn"]

  agent:
    <<: *cluster
    command: [agent, --config, /etc/cairn/agent.toml]
    volumes: ["../config:/etc/cairn:ro", "token:/run/cairn:ro", "agent:/var/lib/cairn"]

  router:
    <<: *cluster
    command: [router, --config, /etc/cairn/router.toml]
    # The model cache has the tokenizers. Without it, routers let an engine tokenize each new text.
    environment: {<<: *token, HF_HOME: /models}
    volumes: ["../config:/etc/cairn:ro", "token:/run/cairn:ro", "router:/var/lib/cairn", "${HF_HOME:-models}:/models:ro"]

  tier:
    <<: *cairn
    profiles: [tier]
    command: [tier, --config, /etc/cairn/tier.toml]
    volumes: ["../config:/etc/cairn:ro"]

  demo-engine:
    <<: *cairn
    profiles: [demo]
    command: [engine, --config, /etc/cairn/engine.toml]
    volumes: ["../config:/etc/cairn:ro"]

  vllm:
    profiles: [vllm]
    image: ${VLLM_IMAGE:-vllm/vllm-openai:v0.36.0}
    network_mode: host
    ipc: host
    restart: unless-stopped
    entrypoint: [vllm, serve]
    command:
      - ${MODEL:-Qwen/Qwen3-8B}
      - --host=127.0.0.1
      - --enable-prompt-tokens-details
      - --kv-events-config.enable_kv_cache_events=true
      - --kv-events-config.publisher=zmq
      # Free ports of VLLM_HOST_IP. Without the *, vLLM would connect to a subscriber instead of listening.
      - --kv-events-config.endpoint=tcp://*:0
      - --kv-events-config.replay_endpoint=tcp://*:0
    environment: {HF_HOME: /models, VLLM_HOST_IP: 127.0.0.1}
    volumes: ["${HF_HOME:-models}:/models"]
    deploy: {resources: {reservations: {devices: [{driver: nvidia, count: all, capabilities: [gpu]}]}}}

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:latest
    network_mode: host
    restart: unless-stopped
    command: [--config.file=/etc/prometheus/prometheus.yml, "--web.listen-address=127.0.0.1:9090"]
    volumes: ["../prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]

  grafana:
    profiles: [monitoring]
    image: grafana/grafana:latest
    network_mode: host
    restart: unless-stopped
    environment: {GF_SERVER_HTTP_ADDR: 127.0.0.1}
    volumes:
      - ../grafana/provisioning:/etc/grafana/provisioning:ro
      - ../grafana/cairn.json:/var/lib/grafana/dashboards/cairn.json:ro
      - grafana:/var/lib/grafana

volumes: {token: {}, index: {}, agent: {}, router: {}, models: {}, prometheus: {}, grafana: {}}
