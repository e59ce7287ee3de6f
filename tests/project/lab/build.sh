#!/bin/bash
# Fills the working directory with all that the lab needs. This is its only part that uses the outside network.
#
#   build.sh REQUIREMENTS_FILE
#
#   programs/         Kubernetes, its clients, CoreDNS, rclone and an image registry
#   public/           what the guests may download: packages of Debian 12 and 13, wheels, and a base for images
#   debian.img        the disk of an empty machine with Debian 12
#   containers.img    the same with Docker, which runs on the machine "docker", and a kubelet, which runs on "worker*"
#   key, token        the logins for ssh and Kubernetes
set -euo pipefail

HOST=10.0.0.254
SYSTEM="systemd-sysv dbus udev openssh-server iproute2 kmod procps python3 openssl ca-certificates"
OF_THE_MANUAL="git python3-venv rclone redis-tools"
CONTAINERS="docker.io iptables conntrack containernetworking-plugins git redis-tools"
IMAGE="python3 python3-pip python-is-python3 ca-certificates netbase passwd"
MIRROR=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p)

download_packages() {  # SUITE PACKAGE...
    local suite=$1 apt
    shift
    mkdir -p "apt/$suite/lists/partial" "public/pool/$suite/partial" "public/dists/$suite/main/binary-amd64"
    echo "deb ${MIRROR:-http://deb.debian.org/debian} $suite main" > "apt/$suite/sources.list"
    apt=(apt-get -qy -o "Dir::State=$PWD/apt/$suite" -o Dir::State::status=/dev/null -o APT::Sandbox::User=root
        -o "Dir::Etc::SourceList=$PWD/apt/$suite/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::Cache=$PWD/apt/$suite"
        -o "Dir::Cache::Archives=$PWD/public/pool/$suite" -o Debug::NoLocking=1)
    "${apt[@]}" update
    "${apt[@]}" install --download-only --no-install-recommends '?essential' '?priority(required)' apt "$@"
    (cd public && apt-ftparchive packages "pool/$suite" > "dists/$suite/main/binary-amd64/Packages")
    apt-ftparchive -oAPT::FTPArchive::Release::{Codename="$suite",Suite="$suite",Components=main,Architectures=amd64} \
        release "public/dists/$suite" > apt/Release
    mv apt/Release "public/dists/$suite/"
}

install_debian() {  # DIRECTORY SUITE PACKAGES
    mmdebstrap --mode=root --variant=apt --include="$3" "$2" "$1" "deb [trusted=yes] copy://$PWD/public $2 main"
    echo "deb [trusted=yes] http://$HOST $2 main" > "$1/etc/apt/sources.list"
    rm -f "$1"/etc/apt/sources.list.d/* "$1/etc/hostname"
    printf '[global]\nno-index = true\nfind-links = http://%s/wheels/\ntrusted-host = %s\n' $HOST $HOST > "$1/etc/pip.conf"
    echo '127.0.0.1 localhost' > "$1/etc/hosts"
    : > "$1/etc/resolv.conf"
    cp -a python "$1/opt/"
    ln -s /opt/python/bin/python3.15 "$1/usr/local/bin/"
}

write() {  # PATH_IN_THE_GUEST
    install -D -m 644 /dev/stdin "root/$1"
}

write_unit() {  # NAME HOSTS COMMAND [MORE_SETTINGS]
    write "etc/systemd/system/$1.service" <<END
[Unit]
ConditionHost=$2
After=network.target containerd.service
StartLimitIntervalSec=0
[Service]
ExecStart=$3
Restart=always
${4-}
[Install]
WantedBy=multi-user.target
END
    systemctl --root root enable "$1"
}

prepare_machine() {
    mkdir -p root/lib/modules root/var/log/journal
    cp -a /usr/lib/uml/modules/* root/lib/modules/
    chroot root depmod "$(ls /usr/lib/uml/modules)"
    : > root/etc/machine-id
    echo '/dev/root / ext4 defaults 0 0' | write etc/fstab
    install -D -m 600 key root/root/.ssh/id_ed25519
    write root/.ssh/authorized_keys < key.pub
    printf 'StrictHostKeyChecking accept-new\nLogLevel ERROR\nConnectTimeout 60\n' | write root/.ssh/config
    # The kernel's command line has the address. The pods of the worker at 10.0.0.N are in 10.244.N.0/24.
    write usr/local/sbin/lab-network <<END
number=\$(sed 's/.*lab.number=\([0-9]*\).*/\1/' /proc/cmdline)
ip address add 10.0.0.\$number/24 dev eth0 && ip link set eth0 up && ip route add default via $HOST
for other in 51 52 53; do [ \$other = \$number ] || ip route add 10.244.\$other.0/24 via 10.0.0.\$other; done
[ ! -d /etc/cni/net.d ] || sed -i s/NUMBER/\$number/ /etc/cni/net.d/pods.conflist
END
    write etc/systemd/system/lab-network.service <<'END'
[Unit]
Wants=network.target
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh /usr/local/sbin/lab-network
[Install]
WantedBy=multi-user.target
END
    systemctl --root root enable lab-network
    systemctl --root root mask getty@tty1 getty-static apt-daily.timer apt-daily-upgrade.timer e2scrub_reap
}

prepare_docker() {
    for program in iptables ip6tables; do chroot root update-alternatives --set $program /usr/sbin/$program-legacy; done
    install -D programs/bin/docker-compose root/usr/libexec/docker/cli-plugins/docker-compose
    printf '[Unit]\nConditionHost=docker\n' | write etc/systemd/system/docker.service.d/lab.conf
    write etc/docker/daemon.json <<END
{"registry-mirrors": ["http://$HOST:5000"], "insecure-registries": ["$HOST:5000"]}
END
}

prepare_kubelet() {
    openssl rand -hex 16 > token
    cp programs/bin/{kubelet,kube-proxy} root/usr/local/bin/
    mkdir -p root/volumes/{0..99}
    write etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:latest"
cni.bin_dir = "/usr/lib/cni"
containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"
registry.mirrors."docker.io".endpoint = ["http://$HOST:5000"]
END
    write etc/cni/net.d/pods.conflist <<'END'
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
    "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.244.NUMBER.0/24", "dataDir": "/run/cni-ipam"}}]}
END
    write etc/kubeconfig <<END
clusters: [{name: lab, cluster: {server: "https://$HOST:6443", insecure-skip-tls-verify: true}}]
users: [{name: lab, user: {token: "$(cat token)"}}]
contexts: [{name: lab, context: {cluster: lab, user: lab}}]
current-context: lab
END
    cp root/etc/kubeconfig kubeconfig
    write etc/kubelet.yaml <<'END'
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
resolvConf: ""
cgroupDriver: cgroupfs
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
# The pause image holds all of Debian. If unpacking it times out, it begins anew, and never ends.
runtimeRequestTimeout: 10m
END
    # The kubelet needs a clock speed, which this kernel does not show. It sees eight cores, so that the chart's requests fit.
    printf 'processor\t: 0\ncpu MHz\t\t: 2000.000\n' | write etc/cpuinfo
    echo 0-7 | write etc/cpus/online
    for core in {0..7}; do
        echo "$core" | write "etc/cpus/cpu$core/topology/core_id"
        echo 0 | write "etc/cpus/cpu$core/topology/physical_package_id"
    done
    write_unit kubelet 'worker*' "kubelet --config /etc/kubelet.yaml --kubeconfig /etc/kubeconfig" \
        "ExecStartPre=sh -c 'modprobe br_netfilter && mount -B /etc/cpuinfo /proc/cpuinfo && mount -B /etc/cpus /sys/devices/system/cpu'"
    write_unit kube-proxy 'worker*' "kube-proxy --kubeconfig /etc/kubeconfig --conntrack-max-per-core 0"
}

echo "Step 1 of 5: programs from conda-forge." >&3
# Later kubelets need a newer containerd than Debian 12 has.
micromamba create -q -y -p "$PWD/programs" -c conda-forge \
    kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm docker-compose etcd coredns rclone

# Debian 12 and 13 have no Python 3.15. The guests and the images get this one, in /opt/python.
micromamba create -q -y -p "$PWD/python" --relocate-prefix /opt/python -c conda-forge python=3.15 pip

echo "Step 2 of 5: packages of Debian 12 and 13, and wheels." >&3
download_packages bookworm $SYSTEM $OF_THE_MANUAL $CONTAINERS prometheus redis-server docker-registry
download_packages trixie $SYSTEM $OF_THE_MANUAL $IMAGE tini redis-server
dpkg-deb --fsys-tarfile public/pool/bookworm/docker-registry_*.deb | tar -x -C programs --strip-components 2 ./usr/bin
# Earlier releases run on Debian's Pythons.
for python in 3.11 3.13 3.15; do
    python3 -m pip download -q -d public/wheels --python-version $python --only-binary :all: \
        --platform=manylinux{_2_34,_2_28,2014}_x86_64 -r "$1" 'setuptools>=84' wheel
done

echo "Step 3 of 5: Debian 13, in place of the images python:3.13-slim and python:3.15-slim." >&3
install_debian image trixie "$IMAGE"
rm image/usr/lib/python3.13/EXTERNALLY-MANAGED
tar -C image -cf public/python.tar .

echo "Step 4 of 5: the disk of an empty machine." >&3
ssh-keygen -q -t ed25519 -N '' -C lab -f key
install_debian root bookworm "$SYSTEM"
prepare_machine
mke2fs -q -t ext4 -d root debian.img 16G
rm -r root

echo "Step 5 of 5: the disk of a machine for containers." >&3
install_debian root bookworm "$SYSTEM $CONTAINERS"
prepare_machine
prepare_docker
prepare_kubelet
mke2fs -q -t ext4 -d root containers.img 32G
rm -r root image apt python
