# Build the image from deploy/Dockerfile, and push it to your registry. Without a tag or a digest, it gets the chart's appVersion
# as its tag, so that a restart never upgrades a node.
image: mainstay
# The names of Secrets for the registry.
imagePullSecrets: []

# The number of pods, at most 16. Each needs a machine of its own. If it is null, a new release has 3, and an upgrade keeps the
# current number. Leave it null if an autoscaler or `kubectl scale` chooses the number.
replicas: null
# How many of the first pods vote: 1, 3, 5, 7 or 9. The others are learners, which serve stale reads. Before you lower it, scale
# down to the new number.
voters: 3

# A Secret with ca.crt and the certificates and keys from `mainstay cert create-node`. Without it, the chart needs the
# setting `listen.insecure: true`. Then everybody in this network can read and write all keys.
tlsSecret: ""
# If true, each pod uses the files with its name, such as orders-1.crt and orders-1.key. If false, all use node.crt and node.key.
certificatePerPod: false

# Creates the Service NAME-primary. This adds a small container to each pod, and a Role that lets it patch the voting pods.
primaryService: true

# Any keys that `mainstay config print` lists, nested or with dots: `archive.repository: s3://my-bucket/prod`.
# `listen.etcd: 0.0.0.0` turns on the etcd API, and adds its port to the Services.
settings: {}

# A Secret with environment variables for the repository, such as AWS_ACCESS_KEY_ID.
credentialsSecret: ""
# A Secret with backup.key from `mainstay backup create-key`. It sets `archive.key_file`, so a new repository is encrypted.
keySecret: ""
# A Secret with copy.key, if the second repository has its own key. It sets `copy.key_file`.
copyKeySecret: ""

# Annotations of the pods' service account, for example to give it a role at your cloud.
serviceAccountAnnotations: {}
# More labels for the pods. Azure's workload identity needs `azure.workload.identity/use: "true"`.
podLabels: {}
podAnnotations: {}

# If true, the pods spread over the zones, and each node gets the zone of its machine as `node.zone`. This adds a ClusterRole that
# lets the pods read Nodes.
zones: false
nodeSelector: {}
tolerations: []
priorityClassName: ""

# The size of each node's disk, which an upgrade cannot change.
storage: 10Gi
# The nodes do not encrypt their disks, so choose a class that does.
storageClass: null

# Without `requests.memory`, a pod requests 256 MiB more than the setting `storage.memory_limit`, so 512Mi by default. With
# `limits.memory` and without that setting, the chart derives the setting from the limit.
resources: {}
