# The file for the flag --encryption-provider-config of kube-apiserver. See
# docs/use/programs/kubernetes.md.
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers:
      - kms:
          apiVersion: v2
          name: tumbler # is stored with each Secret: never change it
          endpoint: unix:///run/tumbler-kms/kms.sock
          timeout: 5s
      - identity: {} # reads the Secrets that are not encrypted yet
