# Three nodes that clients reach over HTTPS. Create the cluster secret and the CA for the nodes' certificates first, and
# the first user last:
#   raftdoc cert init
#   kubectl create secret generic raftdoc --from-literal=secret="$(openssl rand -hex 32)"
#   kubectl create secret generic raftdoc-ca --from-file=certs/ca.crt --from-file=certs/ca.key
#   kubectl apply -f raftdoc.yaml
#   kubectl exec -it raftdoc-0 -- raftdoc user add ada --role root
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftdoc
  labels: {app: raftdoc}
spec:
  replicas: 3
  serviceName: raftdoc-peers
  # No node is ready without a majority, so the pods have to start together.
  podManagementPolicy: Parallel
  # With parallel pods, a rolling update would stop one pod while another is down and lose the majority, because it
  # ignores the disruption budget below. Run roll.sh after each change to the template.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: raftdoc}
  template:
    metadata:
      labels: {app: raftdoc}
    spec:
      # Kubernetes would set RAFTDOC_PORT and similar variables for the services below, and a node rejects unknown
      # settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # A stopping node first transfers its leaderships and finishes open requests.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # Otherwise a tainted machine, such as the control plane, counts as empty, and limits all others to one pod.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app: raftdoc}
        # Only a preference, because a strict rule would schedule no pod on machines without a zone.
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: raftdoc}
      initContainers:
        # Assigns the node's name and certificate. The first three nodes are named after their pods, and create the
        # cluster. A pod that starts later or has lost its volume finds an existing cluster, and gets a name that has
        # never been used.
        - name: identity
          image: &image raftdoc:0.7.0
          command:
            - sh
            - -euc
            - |
              cp -f "$CA/ca.crt" "$CA/ca.key" "$CERTS"
              if [ ! -s name ]; then
                if SSL_CERT_FILE="$CERTS/ca.crt" python -c "from urllib.request import urlopen; urlopen('$CLUSTER/readyz', timeout=5)" 2>/dev/null; then
                  echo "$POD-$(date +%s)" > name
                else
                  case ",$FIRST" in
                    *",$POD="*) echo "$POD" > name ;;
                    *) echo "$POD: there is no cluster to join yet" >&2; exit 1 ;;
                  esac
                fi
                sync
              fi
              node="$(cat name)"
              raftdoc cert issue --dir "$CERTS" --replace --node "$node" \
                --host raftdoc --host "raftdoc.$NAMESPACE" --host "raftdoc.$NAMESPACE.svc" \
                --host "$POD.raftdoc-peers" --host "$POD.raftdoc-peers.$NAMESPACE.svc"
              mv "$CERTS/$node.crt" "$CERTS/node.crt"
              mv "$CERTS/$node.key" "$CERTS/node.key"
              rm -f "$CERTS/ca.key"
          workingDir: &data /var/lib/raftdoc
          env: &env
            - name: CLUSTER
              value: https://raftdoc:8101
            - name: FIRST
              value: "\
                raftdoc-0=raftdoc-0.raftdoc-peers:7101,\
                raftdoc-1=raftdoc-1.raftdoc-peers:7101,\
                raftdoc-2=raftdoc-2.raftdoc-peers:7101"
            - name: CA
              value: /etc/raftdoc/ca
            - name: CERTS
              value: /run/raftdoc
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Replicas of a database are kept on different machines.
            - name: RAFTDOC_HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # They are also spread over regions and zones. Kubernetes 1.35 copies these labels from the machine to the
            # pod. With an earlier version they are empty, which means that the node has no region and no zone.
            - name: RAFTDOC_REGION
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/region']"}}
            - name: RAFTDOC_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            # One process per core that the pod requests. `auto` would count all cores of the machine.
            - name: RAFTDOC_CORES
              valueFrom: {resourceFieldRef: {containerName: raftdoc, resource: requests.cpu}}
            - name: RAFTDOC_CLUSTER_ID
              value: shop
            - name: RAFTDOC_DATA
              value: /var/lib/raftdoc/data
            - name: RAFTDOC_SECRET_FILE
              value: /etc/raftdoc/secret
            - name: RAFTDOC_LOG_FORMAT
              value: json
            - name: RAFTDOC_HTTP
              value: "*:8101"
            - name: RAFTDOC_HTTP_ADVERTISE
              value: https://$(POD).raftdoc-peers.$(NAMESPACE).svc:8101
            - name: RAFTDOC_TLS_CERT
              value: /run/raftdoc/node.crt
            - name: RAFTDOC_TLS_KEY
              value: /run/raftdoc/node.key
            - name: RAFTDOC_TLS_CA
              value: /run/raftdoc/ca.crt
            - name: RAFTDOC_PEER
              value: "*:7101"
            - name: RAFTDOC_PEER_ADVERTISE
              value: $(POD).raftdoc-peers:7101
            - name: RAFTDOC_PEER_TLS
              value: require
            - name: RAFTDOC_PEER_TLS_CERT
              value: /run/raftdoc/node.crt
            - name: RAFTDOC_PEER_TLS_KEY
              value: /run/raftdoc/node.key
            - name: RAFTDOC_PEER_TLS_CA
              value: /run/raftdoc/ca.crt
            # For commands run with `kubectl exec`. They also trust RAFTDOC_TLS_CA. SSL_CERT_FILE is not used, because
            # it would replace the public CAs, which backups need for their object store.
            - name: RAFTDOC_URL
              value: https://localhost:8101
          securityContext: &locked
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftdoc}
            - {name: certs, mountPath: /run/raftdoc}
            - {name: ca, mountPath: /etc/raftdoc/ca, readOnly: true}
      containers:
        - name: raftdoc
          image: *image
          command:
            - sh
            - -euc
            - |
              export RAFTDOC_NODE="$(cat name)"
              if [ "$RAFTDOC_NODE" = "$POD" ]; then export RAFTDOC_PEERS="$FIRST"; else export RAFTDOC_JOIN="$CLUSTER"; fi
              exec raftdoc serve
          workingDir: *data
          env: *env
          ports:
            - {name: http, containerPort: 8101}
            - {name: peer, containerPort: 7101}
          # A new cluster responds only once all its nodes have started.
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 300
          # An overloaded node accepts new connections slowly, and each probe opens one. The timeouts cover three
          # retransmissions of its SYN, which take 7 seconds.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 2
          # No CPU limit: a throttled node loses its leaderships.
          resources:
            requests: {cpu: "2", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext: *locked
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftdoc}
            - {name: certs, mountPath: /run/raftdoc, readOnly: true}
            - {name: secret, mountPath: /etc/raftdoc, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: raftdoc, defaultMode: 0440}
        - name: ca
          secret: {secretName: raftdoc-ca, defaultMode: 0440}
        - name: certs
          emptyDir: {medium: Memory}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
---
# For clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: raftdoc
  labels: {app: raftdoc}
spec:
  selector: {app: raftdoc}
  ports:
    - {name: http, port: 8101, targetPort: http}
---
# Gives each node its own DNS name, even before it is ready: the nodes have to find each other first.
apiVersion: v1
kind: Service
metadata:
  name: raftdoc-peers
  labels: {app: raftdoc}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: raftdoc}
  ports:
    - {name: http, port: 8101, targetPort: http}
    - {name: peer, port: 7101, targetPort: peer}
---
# At most one of the three pods may be down. This applies to evictions, by roll.sh and by `kubectl drain`.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftdoc
  labels: {app: raftdoc}
spec:
  maxUnavailable: 1
  # A pod that is not ready may still vote, so it must not be evicted while another is down.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app: raftdoc}
---
# Clients may use only HTTPS. All other ports are restricted to the nodes themselves.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftdoc
  labels: {app: raftdoc}
spec:
  podSelector:
    matchLabels: {app: raftdoc}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: raftdoc}}}]
    # The shared port, and the port of each process.
    - ports: [{port: http}, {port: 8201, endPort: 8232}]
