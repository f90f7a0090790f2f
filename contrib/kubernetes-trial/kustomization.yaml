# The same as ../kubernetes, for a cluster with fewer than three nodes. The machines may share a node, so the store does
# not survive its loss. To use it: kubectl apply -k contrib/kubernetes-trial
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../kubernetes
patches:
  - target: {kind: StatefulSet, name: madkv}
    patch: |
      - {op: remove, path: /spec/template/spec/affinity}
