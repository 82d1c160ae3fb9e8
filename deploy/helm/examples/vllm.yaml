# Two vLLM engines beside Cairn. Agents find them by the label llm-d.ai/inference-serving.
# Clients send the API key in the Secret `engines`; Cairn needs it too.
#
#   kubectl create secret generic engines --from-literal=api-key="$(openssl rand -hex 32)"
#   kubectl apply -f deploy/helm/examples/vllm.yaml
#   helm upgrade cairn deploy/helm/cairn --reset-then-reuse-values --set engines.apiKeySecret=engines
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm
spec:
  replicas: 2
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      labels: {app: vllm, llm-d.ai/inference-serving: "true"}
    spec:
      # The longest time that a terminating engine may take: 300 s for its conversations to move, and its last responses.
      terminationGracePeriodSeconds: 600
      containers:
        - name: vllm
          image: vllm/vllm-openai:v0.36.0 # 0.31 or later reports its event sockets itself
          command: [vllm, serve, Qwen/Qwen3-8B]
          args:
            - --enable-prefix-caching
            - --enable-prompt-tokens-details
            # The engine listens on free ports, and names them to the agent. Fixed ports would work only over IPv4.
            # Lost events are requested again at the replay endpoint.
            - >-
              --kv-events-config={"enable_kv_cache_events":true,"publisher":"zmq",
              "endpoint":"tcp://*:0","replay_endpoint":"tcp://*:0"}
          env:
            - name: VLLM_HOST_IP # the address of the event sockets
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: VLLM_API_KEY
              valueFrom: {secretKeyRef: {name: engines, key: api-key}}
          ports:
            - {name: http, containerPort: 8000}
          resources:
            limits: {nvidia.com/gpu: 1}
          startupProbe:
            httpGet: {path: /health, port: http}
            failureThreshold: 180
          readinessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
          lifecycle:
            preStop:
              # Keeps the engine running while its conversations move, for 300 s at most, and then until it has no requests.
              # The URL is that of the routers' Service. The hook sends no secret, so it needn't check their certificate.
              exec:
                command:
                  - /bin/sh
                  - -c
                  - |
                    end=$(($(date +%s) + 300))
                    ask() {
                      curl -sfk -m 3 --retry 3 --retry-all-errors -X POST "https://cairn-router/cairn/drain?seconds=$((end - $(date +%s)))"
                    }
                    for _ in 1 2 3 4 5 6 7 8; do ask; sleep 1; done    # the drain begins meanwhile
                    while ask | grep -Eq 'moving|finishing'; do sleep 1; done
                    while curl -sf localhost:8000/metrics | grep -Eq '^vllm:num_requests_(running|waiting)[{ ].* [1-9]'; do sleep 1; done
          volumeMounts:
            - {name: cache, mountPath: /root/.cache}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: cache, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
---
# Event sockets have no authentication. Only agents may connect to them, on any port; the API stays open to the namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: vllm
spec:
  podSelector:
    matchLabels: {app: vllm}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - {port: 8000}
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: cairn, app.kubernetes.io/component: agent}
