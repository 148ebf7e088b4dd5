# The auction with three voters. The README in this folder has the commands, and ../kubernetes.yaml explains the
# settings that each cluster needs.
---
apiVersion: v1
kind: Service
metadata:
  name: auction-nodes
spec:
  clusterIP: None
  # A voter becomes ready only after it has found the others.
  publishNotReadyAddresses: true
  selector:
    app: auction
  ports:
    - name: cluster
      port: 4370
      protocol: UDP
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: auction
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: auction
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: auction
spec:
  serviceName: auction-nodes
  replicas: 3
  # The first start needs all voters.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: auction
  template:
    metadata:
      labels:
        app: auction
    spec:
      # A machine with two voters would take the quorum with it. To try this file on one machine, remove this constraint.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          minDomains: 3
          whenUnsatisfiable: DoNotSchedule
          # Otherwise a tainted control plane counts as an empty machine, and a fourth pod would wait for it.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              app: auction
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      containers:
        - name: auction
          image: registry.example.com/auction:1.0.0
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
              value: auction-nodes.$(NAMESPACE).svc
            - name: DISTRIBUTE_NODE_NAME
              value: auction@$(POD_NAME).$(DOMAIN)
            - name: DISTRIBUTE_VOTERS
              value: auction@auction-0.$(DOMAIN),auction@auction-1.$(DOMAIN),auction@auction-2.$(DOMAIN)
            - name: STORE_FILE
              value: /var/lib/auction/auctions.db
            # Without this config map, the pods create no empty store, even if all volumes are lost.
            - name: FIRST_START
              valueFrom:
                configMapKeyRef:
                  name: auction-first-start
                  key: FIRST_START
                  optional: true
            - name: DISTRIBUTE_COOKIE_FILE
              value: /run/secrets/auction/cookie
            # With `fsGroup`, the group can read the secret.
            - name: DISTRIBUTE_SHARED_SECRETS
              value: "true"
            # For `distribute store backup`. Each holder of the cookie can then also drain the nodes.
            - name: DISTRIBUTE_MANAGEMENT
              value: "true"
            - name: DISTRIBUTE_LISTEN_FOR_TUNNELS
              value: 127.0.0.1:4370
            - name: HTTP_ADDRESS
              value: 0.0.0.0:8080
          resources:
            requests:
              memory: 256Mi
          ports:
            - name: cluster
              containerPort: 4370
              protocol: UDP
            - name: http
              containerPort: 8080
          # `Node::is_serving` lets an update or an eviction stop a voter only while the others work. There is no liveness probe,
          # because a restart would only interrupt the wait for a quorum or for a copy of the state.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: cookie
              mountPath: /run/secrets/auction
              readOnly: true
            - name: store
              mountPath: /var/lib/auction
      volumes:
        - name: cookie
          secret:
            secretName: auction
            defaultMode: 0400
  # Three to six times the size of a backup, plus 200 MiB. The storage class must not be a network file system.
  volumeClaimTemplates:
    - metadata:
        name: store
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
