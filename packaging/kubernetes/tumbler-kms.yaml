# The KMS plugin as a static Pod: copy this file to /etc/kubernetes/manifests on each machine of the
# control plane. See docs/use/programs/kubernetes.md. Replace the image, the addresses, THE_INSTANCE
# and my-kubernetes.
apiVersion: v1
kind: Pod
metadata:
  name: tumbler-kms
  namespace: kube-system
spec:
  # kube-apiserver needs the plugin, so the plugin can need nothing that Kubernetes provides: no Pod
  # network, no Service and no Secret.
  hostNetwork: true
  priorityClassName: system-node-critical
  priority: 2000001000
  containers:
    - name: plugin
      image: registry.example.com/tumbler:THE_VERSION
      args:
        - kubernetes-kms
        - --socket=/run/tumbler-kms/kms.sock
        - --root-key=my-kubernetes
        - --address=node-1.example.com:8443,node-2.example.com:8443,node-3.example.com:8443
        - --instance=THE_INSTANCE
        - --ca=/etc/tumbler-kms/ca.pem
        - --api-key-file=/etc/tumbler-kms/api.key
      resources:
        requests: {cpu: 10m, memory: 64Mi}
      securityContext:
        runAsUser: 0 # the user of kube-apiserver, since only the owner can use the socket
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
        seccompProfile: {type: RuntimeDefault}
      volumeMounts:
        - {name: socket, mountPath: /run/tumbler-kms}
        # The whole directory, because a container does not see that a mounted file was replaced.
        - {name: settings, mountPath: /etc/tumbler-kms, readOnly: true}
  volumes:
    - name: socket
      hostPath: {path: /run/tumbler-kms, type: DirectoryOrCreate}
    - name: settings
      hostPath: {path: /etc/tumbler-kms, type: Directory}
