apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration

# These settings leave the host alone.
protectKernelDefaults: true
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
makeIPTablesUtilChains: false
hairpinMode: none
oomScoreAdj: 0
localStorageCapacityIsolation: false
volumePluginDir: /var/lib/kubelet/flex

# Imported images cannot be pulled again, and a busy host must not evict pods.
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: "0%"}

# Only the API server calls the kubelet, for logs and exec. It has no client certificate.
address: 10.88.0.1
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}

resolvConf: ""
clusterDNS: [10.88.0.1]
clusterDomain: cluster.local
# Changes to mounted Secrets and ConfigMaps reach a pod within this time. The default is one minute.
syncFrequency: 10s
