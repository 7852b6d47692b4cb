#!/usr/bin/env bash
# The first process in the cluster's namespaces: isolates them, creates the network and the credentials, and starts every component.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
cd "${MERIDIAN_KUBERNETES:?not set; run cluster.sh}"

printf '127.0.0.1 localhost\n10.88.0.1 node\n' >hosts
printf 'nameserver 10.88.0.1\nsearch cluster.local\noptions ndots:5\n' >resolv.conf
"$here/guard.sh" apply
"$here/guard.sh" verify
# The folder is now a mount of its own.
cd "$MERIDIAN_KUBERNETES"

# The node and its pods are in 10.88.0.0/16 and fd00:88::/64, and Services in 10.96.0.0/24 and fd00:96::/112.
hostname node
ip link set lo up
ip link add pods address 02:00:0a:58:00:01 type bridge
ip address add 10.88.0.1/16 dev pods
ip address add fd00:88::1/64 dev pods nodad
ip link set pods up
ip route add 10.96.0.0/24 dev pods
ip route add fd00:96::/112 dev pods

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test-ca -addext keyUsage=keyCertSign \
    -keyout ca.key -out ca.crt
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=kube-apiserver -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:10.88.0.1,IP:10.96.0.1,DNS:kubernetes.default.svc -keyout tls.key -out tls.crt
openssl ecparam -name prime256v1 -genkey -noout -out service-accounts.key
openssl rand -hex 16 >token
echo "$(<token),admin,1,system:masters" >tokens.csv
for file in "$here"/config/*; do
    sed "s,@STATE@,$PWD,g; s,@TOOLS@,$KUBERNETES_TOOLS,g; s,@TOKEN@,$(<token),g" "$file" >"${file##*/}"
done
chmod 600 kubeconfig
chmod +x crun.sh
install -D pods.conflist cni/pods.conflist

# Linux can share CPU time equally among sessions. In a single session, all components together would get as much as one pod.
start() { for name; do setsid "$here/component.sh" "$name" & done; }
retry() { until "$@" >/dev/null 2>&1; do sleep 0.3; done; }

start etcd kube-apiserver containerd

# Every pod's sandbox runs this image. Tests also use it as a shell, and as a node image that hangs.
mkdir -p tmp/busybox/bin
cp "$KUBERNETES_TOOLS/debian/bin/busybox" tmp/busybox/bin
for name in $(tmp/busybox/bin/busybox --list); do
    [[ $name == busybox ]] || ln -s busybox "tmp/busybox/bin/$name"
done
tar -cf tmp/busybox-layer.tar -C tmp/busybox .
"$here/../package/oci.sh" tmp/busybox.tar busybox:local '{User: "65534", Entrypoint: ["/bin/sleep", "inf"], Env: ["PATH=/bin"]}' tmp/busybox-layer.tar
retry ctr version
ctr --namespace k8s.io images import tmp/busybox.tar

retry kubectl get --raw /readyz
start kube-controller-manager kube-scheduler kubelet kube-proxy coredns provisioner
kubectl apply --filename storage-class.yaml
retry kubectl get serviceaccount default
retry kubectl wait node/node --for=condition=Ready
touch ready

# As the first process, the shell also reaps orphans.
while true; do sleep infinity; done
