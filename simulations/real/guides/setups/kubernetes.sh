# shellcheck shell=bash
#: kubernetes
#: long
#: before helm install starling deploy/helm -n starling --create-namespace
mkdir ~/checkout
cp -r /checkout/deploy ~/checkout
cd ~/checkout || exit
sed -i 's#^jobImage: .*#jobImage: localhost/busybox:1#' deploy/helm/values.yaml
# Stands in for a storage class.
volume() {
    install -d -m 777 "/shared/$1"
    kubectl create -f - >/dev/null <<END
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $1}, spec: {
  capacity: {storage: 100Gi}, accessModes: [ReadWriteOnce], local: {path: $(realpath "/shared/$1")},
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}}}
END
}
volume first
join() { echo "$(starling peer token 2>/dev/null)@10.77.0.1:7420"; }
# There is no kube-proxy, so the reader goes where the Service would lead.
pod() { kubectl -n starling get pod starling-0 -o 'jsonpath={.status.podIP}'; }
#: replace REGISTRY/starling:TAG => localhost/starling:1
#: replace NODE:30421 => "$(pod):7421"
#: replace NODE:30420 => starling.starling.svc.cluster.local:7420
#: replace TOKEN@HOST:PORT => "$(join)"
#: before ^kubectl create namespace starling
quietly helm uninstall starling -n starling --wait
quietly kubectl delete namespace starling
echo '10.77.0.1 lab.example.org' >>/etc/hosts
peer lab
volume second
#: after joinSecret=starling-join
eventually '^paris .*alive' starling cluster list
#: before namespace.yaml
quietly starling peer rm paris
quietly helm uninstall starling -n starling --wait
quietly kubectl delete namespace starling
sed -i 's#localhost/starling#&:1#' deploy/kubernetes/{peer.yaml,starling.toml}
volume third
#: before -- starling cluster list
eventually '^kubernetes .*alive.*H100' kubectl -n starling exec starling-0 -- starling cluster list
#: before --kubeconfig FILE
quietly starling peer rm kubernetes
quietly kubectl -n starling delete statefulset starling
quietly kubectl create namespace jobs
save starling.toml <<'END'
name = "outside"
listen = "10.77.0.1:7450"
api.listen = "off"
[kubernetes]
guard_host = "10.77.0.1"
image = "localhost/busybox:1"
guard_image = "localhost/starling:1"
END
#: replace FILE => ~/.kube/config --state-dir /var/lib/outside
#: background --kubeconfig FILE
#: after --kubeconfig FILE
echo $! >/run/peers/outside.pid
eventually '^outside .*alive.*H100' starling cluster list
quietly starling run --cluster outside --wait -- true
restart() {
    cat "$1" >>starling.toml
    stop outside
    rm -f /run/peers/outside.log
    daemon outside starling up --config starling.toml --backend kubernetes --namespace jobs --state-dir /var/lib/outside
    eventually 'is up' cat /run/peers/outside.log
    eventually '^lab .*alive' at outside cluster list
    eventually '^outside .*alive' starling cluster list
}
#: file [node_pools.h100] => pools.toml
#: after [node_pools.h100]
restart pools.toml
eventually '^outside .*/136 H100' starling cluster list
#: file [kubernetes.tenants.vision] => tenants.toml
#: before tenant.yaml
quietly kubectl create namespace vision
quietly kubectl -n vision create serviceaccount trainer
#: after tenant.yaml
restart tenants.toml
prints '^vision' starling run --cluster outside --tenant vision --follow -- cat /var/run/secrets/kubernetes.io/serviceaccount/namespace
#: inline kubectl drain NODE --delete-emptydir-data
#: replace NODE => node1
#: untested service.k8s.aws/nlb => it needs a cluster at Amazon EKS
