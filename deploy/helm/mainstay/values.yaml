# Build the image from deploy/Dockerfile, and push it to your registry.
image: mainstay

# A Secret with ca.crt and the certificates and keys from `mainstay cert create-node`. Without it, the nodes start only with
# the setting `listen.insecure: true`. Then everybody in this network can read and write all keys.
tlsSecret: ""
# If true, each pod uses the files with its name, such as orders-1.crt and orders-1.key. If false, all use node.crt and node.key.
certificatePerPod: false

# Creates the Service NAME-primary. This adds a small container to each pod, and a Role that lets it patch the three pods.
primaryService: true

# Any keys that `mainstay config print` lists, nested or with dots: `archive.repository: s3://my-bucket/prod`.
settings: {}

# A Secret with environment variables for the repository, such as AWS_ACCESS_KEY_ID.
credentialsSecret: ""

# The disk of each node.
storage: 10Gi
storageClass: null

resources:
  requests: { memory: 512Mi }
