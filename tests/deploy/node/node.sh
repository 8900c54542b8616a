#!/usr/bin/env bash
# A real single-node Kubernetes in private namespaces, with no route to the outside. Its own etcd is detcd.
#   node.sh tools DIR          fetches the programs into DIR/tools
#   node.sh up DIR PROGRAMS    builds the images from a directory with detcd's programs, and starts the node
#   node.sh in DIR COMMAND...  runs a command on the node
#   node.sh down DIR           ends every process and removes the state
set -euo pipefail
here=$(dirname "$(realpath "$0")") verb=$1 W=$(realpath -m "$2"); shift 2
S=$W/state NODE=10.77.0.1 DNS=10.77.0.10
export PATH=$W/tools/conda/bin:$W/tools/debian/usr/bin:$W/tools/debian/usr/sbin:$S/bin:$PATH
wait_for() { local end=$((SECONDS + $1)); shift; until "$@" >/dev/null 2>&1; do ((SECONDS < end)) || { echo "timed out: $*" >&2; return 1; }; sleep 1; done; }
init_pid() { pgrep -P "$(cat "$S/pid")"; }
start() { local log=$1; shift; (while :; do "$@" || true; sleep 2; done) >>"$S/log/$log.log" 2>&1 & }

case $verb in
tools)
  mkdir -p "$W/tools/debs"; cd "$W/tools/debs"
  micromamba create -q -y -p ../conda -c conda-forge kubernetes-{server,node,client}=1.34 kubernetes-helm coredns
  apt-get download containerd runc containernetworking-plugins
  for deb in *.deb; do dpkg-deb -x "$deb" ../debian; done; rm ./*.deb ;;

up)
  mkdir "$S"; mkdir "$S"/{log,bin,images}
  PYTHONPATH=$here/../../../deploy/release python3 -B "$here/images.py" "$S/images" "$@"
  ln -s "$(realpath "$1")"/detcd{ctl,utl} "$S/bin/"
  # One child of the caller's own cgroup in each hierarchy, so that the caller's limits still apply.
  while IFS=: read -r _ controllers path; do
    controllers=${controllers#name=}; mount=/sys/fs/cgroup/${controllers:-unified}
    [ -d "$mount" ] || { echo "only cgroup v1 hosts are supported" >&2; exit 1; }
    group=$mount${path%/}/detcd-kube-$$; mkdir "$group"; echo "$group" >>"$S/cgroups"
    [ "$controllers" != cpu ] || echo 4096 >"$group/cpu.shares"  # the weight of four processes, for a whole node
    [ "$controllers" != cpuset ] || for f in cpus mems; do cat "$group/../cpuset.$f" >"$group/cpuset.$f"; done
  done </proc/self/cgroup
  (while read -r group; do echo $BASHPID >"$group/cgroup.procs"; done <"$S/cgroups"; echo $BASHPID >"$S/pid"
   exec setsid env -i PATH="$PATH" HOME="$S" unshare --net --mount --uts --ipc --cgroup --pid --fork --kill-child --mount-proc \
     bash "$here/node.sh" init "$W") </dev/null >"$S/log/init.log" 2>&1 &
  wait_for 420 test -e "$S/ready" -o -e "$S/failed"; [ -e "$S/ready" ] || { tail "$S/log/init.log"; exit 1; } ;;

in) exec nsenter -t "$(init_pid)" -n -m -u -i -p env -i -C "$S" PATH="$PATH" HOME="$S" STATE="$S" KUBECONFIG=/etc/kubernetes/super-admin.conf "$@" ;;

down)
  # The kernel ends all processes of a PID namespace with its first one, and the mounts go with them.
  if pid=$(init_pid); then kill -9 "$pid"; wait_for 120 test ! -d "/proc/$pid"; fi
  while read -r group; do wait_for 30 find "$group" -depth -type d -exec rmdir {} +; done <"$S/cgroups"
  rm -rf --one-file-system "$S" ;;

init)
  trap 'touch "$S/failed"' EXIT; cd "$S"; hostname node
  # Private copies of every place that the node's programs write to.
  mkdir -p etc.upper etc.work var/lib var/log run libexec sysctl
  mount -t overlay overlay -o "lowerdir=/etc,upperdir=$S/etc.upper,workdir=$S/etc.work" /etc
  for d in var/lib var/log; do mount --bind "$d" "/$d"; done; mount -t tmpfs tmpfs /run; mount --bind libexec /usr/libexec
  mount -t sysfs sysfs /sys; mount -t tmpfs tmpfs /sys/fs/cgroup
  while IFS=: read -r _ controllers _; do
    [ -z "$controllers" ] || { d=/sys/fs/cgroup/${controllers#name=}; mkdir "$d"; mount -t cgroup -o "${controllers/#name=/none,name=}" cgroup "$d"; }
  done </proc/self/cgroup
  # The kubelet sets these for the whole machine, so it gets ordinary files instead.
  for f in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}; do
    cat "/proc/sys/$f" >"sysctl/${f##*/}"; mount --bind "sysctl/${f##*/}" "/proc/sys/$f"
  done
  mount --make-rshared /
  # A veth pair that leads nowhere holds the node's address: the kernel may lack dummy interfaces.
  ip link set lo up; ip link add node0 type veth peer name node1; ip link set node0 up; ip link set node1 up
  ip addr add $NODE/24 dev node0; ip addr add $DNS/32 dev node0; ip route add default dev node0; echo 1 >/proc/sys/net/ipv4/ip_forward
  rm -f /etc/{resolv.conf,hosts}; echo "nameserver $DNS" >/etc/resolv.conf; printf '127.0.0.1 localhost\n%s node\n' $NODE >/etc/hosts
  [ -s /etc/machine-id ] || openssl rand -hex 16 >/etc/machine-id

  mkdir -p /etc/cni/net.d
  echo '{"cniVersion":"1.0.0","name":"pods","plugins":[{"type":"ptp","ipam":{"type":"host-local","subnet":"10.78.0.0/16","routes":[{"dst":"0.0.0.0/0"}]}}]}' >/etc/cni/net.d/pods.conflist
  cat >containerd.toml <<E
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.devmapper"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  restrict_oom_score_adj = true
  disable_apparmor = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "$W/tools/debian/usr/lib/cni"
E
  start containerd containerd --config containerd.toml; wait_for 60 ctr version
  for image in images/*.tar; do ctr -n k8s.io images import "$image"; done

  cat >kubeadm.yaml <<E
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $NODE}
nodeRegistration: {name: node}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short | grep -o '^v[0-9.]*')
imageRepository: localhost
etcd: {local: {imageTag: 3.7.5-0}}
controllerManager: {extraArgs: [{name: leader-elect, value: "false"}]}
scheduler: {extraArgs: [{name: leader-elect, value: "false"}]}
E
  # shellcheck disable=SC2086
  for phase in 'certs all' 'kubeconfig all' 'etcd local' 'control-plane all'; do kubeadm init phase $phase --config kubeadm.yaml; done
  export KUBECONFIG=/etc/kubernetes/super-admin.conf
  cat >kubelet.yaml <<E
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
staticPodPath: /etc/kubernetes/manifests
authentication: {x509: {clientCAFile: /etc/kubernetes/pki/ca.crt}}
authorization: {mode: AlwaysAllow}
clusterDomain: cluster.local
clusterDNS: [$DNS]
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 0%, imagefs.available: 0%}
E
  start kubelet kubelet --config kubelet.yaml --kubeconfig /etc/kubernetes/kubelet.conf --node-ip $NODE --housekeeping-interval 30s
  # etcd is a static pod. The other three run with kubeadm's flags as plain processes, which saves three images.
  for program in kube-apiserver kube-controller-manager kube-scheduler; do
    mv "/etc/kubernetes/manifests/$program.yaml" .
  done
  for program in kube-apiserver kube-controller-manager kube-scheduler; do
    mapfile -t command < <(python3 -c 'import sys, yaml; print(*yaml.safe_load(sys.stdin)["spec"]["containers"][0]["command"], sep="\n")' <$program.yaml)
    start $program "${command[@]}"; wait_for 240 kubectl get --raw /readyz
  done
  kubectl create clusterrolebinding admins --clusterrole cluster-admin --group kubeadm:cluster-admins
  start kube-proxy kube-proxy --kubeconfig $KUBECONFIG --proxy-mode nftables --cluster-cidr 10.78.0.0/16 --conntrack-max-per-core 0
  # kubeadm's record lifetime and cache, because stale names matter to a member.
  cat >Corefile <<E
.:53 {
  bind $DNS
  errors
  kubernetes cluster.local in-addr.arpa ip6.arpa {
    kubeconfig $KUBECONFIG $(kubectl config current-context)
    pods insecure
    ttl 30
  }
  template ANY ANY svc {
    rcode NXDOMAIN
  }
  cache 30
}
E
  start coredns coredns -conf Corefile
  kubectl apply -f - <<<'{"apiVersion":"storage.k8s.io/v1","kind":"StorageClass","metadata":{"name":"local","annotations":{"storageclass.kubernetes.io/is-default-class":"true"}},"provisioner":"example.com/local"}'
  start volumes python3 -B "$here/volumes.py" "$S/volumes"
  wait_for 180 kubectl wait --for=condition=Ready node/node
  touch ready; while :; do wait || true; done ;;
esac
