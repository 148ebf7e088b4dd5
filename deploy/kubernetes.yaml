# Three nodes in Kubernetes. Replace the image, create a secret with the cookie, and apply this file:
#
#   kubectl create secret generic gateway --from-file=cookie=cluster.cookie
#   kubectl apply --filename deploy/kubernetes.yaml
#   kubectl rollout status statefulset/gateway
---
# The DNS name through which the nodes find each other. It also gives each pod a DNS name of its own.
apiVersion: v1
kind: Service
metadata:
  name: gateway-nodes
spec:
  clusterIP: None
  # Nodes become ready only after they have found each other, so DNS must also list nodes that are not ready.
  publishNotReadyAddresses: true
  selector:
    app: gateway
  ports:
    - name: cluster
      port: 4370
      protocol: UDP
---
# The HTTP API, for clients. It uses only ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: gateway
spec:
  selector:
    app: gateway
  ports:
    - name: http
      port: 80
      targetPort: http
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: gateway
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gateway
spec:
  serviceName: gateway-nodes
  replicas: 3
  # Starts all nodes together, because the first one is not ready without the others. An update replaces one pod
  # after the other, but does not wait for an unready pod with a lower number. Start it only if all pods are ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: gateway
  template:
    metadata:
      labels:
        app: gateway
    spec:
      # A machine with two of the three voters would take the quorum with it. `ScheduleAnyway` is only a preference, so
      # that this file also works on one machine. Use `DoNotSchedule` with three machines or more.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              app: gateway
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      # Time for `preStop`, running requests and the shutdown of the node.
      terminationGracePeriodSeconds: 30
      containers:
        - name: gateway
          image: registry.example.com/gateway:1.0.0
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: DOMAIN
              value: gateway-nodes.$(NAMESPACE).svc
            # Voters need names that stay the same. The IP address of a pod changes with each update.
            # With a DNS name, the node binds all addresses of the pod, of the IP versions that its kernel has.
            - name: DISTRIBUTE_NODE_NAME
              value: shop@$(POD_NAME).$(DOMAIN)
            - name: DISTRIBUTE_DNS
              value: gateway-nodes
            # A majority of the replicas, so that they become ready while one is missing.
            - name: DISTRIBUTE_BOOTSTRAP_EXPECT
              value: "2"
            - name: DISTRIBUTE_VOTERS
              value: shop@gateway-0.$(DOMAIN),shop@gateway-1.$(DOMAIN),shop@gateway-2.$(DOMAIN)
            - name: DISTRIBUTE_VOTERS_VERSION
              value: "1"
            - name: DISTRIBUTE_VOTE_DIR
              value: /var/lib/gateway
            - name: DISTRIBUTE_COOKIE_FILE
              value: /run/secrets/gateway/cookie
            # With `fsGroup`, the group can read the secret.
            - name: DISTRIBUTE_SHARED_SECRETS
              value: "true"
            # For the tool: `kubectl port-forward gateway-0 4370`, then `distribute --node ws://localhost:4370 top`.
            - name: DISTRIBUTE_LISTEN_FOR_TUNNELS
              value: 127.0.0.1:4370
            - name: HTTP_ADDRESS
              value: "[::]:8080"
          resources:
            requests:
              memory: 128Mi
            limits:
              memory: 1Gi
          ports:
            - name: cluster
              containerPort: 4370
              protocol: UDP
            - name: http
              containerPort: 8080
          livenessProbe:
            httpGet:
              path: /livez
              port: http
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
          lifecycle:
            preStop:
              exec:
                # Load balancers need some seconds to notice that the pod is terminating.
                command: [sleep, "5"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: cookie
              mountPath: /run/secrets/gateway
              readOnly: true
            - name: votes
              mountPath: /var/lib/gateway
      volumes:
        - name: cookie
          secret:
            secretName: gateway
            defaultMode: 0400
  # Each pod gets its volume again after an update.
  volumeClaimTemplates:
    - metadata:
        name: votes
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
