# The modules of kubernetes.core, each with a check of its result.
- hosts: localhost
  gather_facts: false
  vars:
    web: &web {api_version: apps/v1, kind: Deployment, namespace: default, name: web}
  tasks:
  - kubernetes.core.k8s:
      <<: *web
      apply: true
      wait: true
      wait_sleep: 1
      definition:
        spec:
          selector: {matchLabels: {app: web}}
          template:
            metadata: {labels: {app: web}}
            spec:
              terminationGracePeriodSeconds: 1
              containers: [{name: main, image: busybox, command: [sh, -c, "echo started; sleep 3600"]}]
  - kubernetes.core.k8s_scale: {<<: *web, replicas: 2, wait_timeout: 100, wait_sleep: 1}
  - kubernetes.core.k8s_info: {kind: Pod, namespace: default, label_selectors: [app=web]}
    register: pods
    failed_when: pods.resources | length != 2
  - ansible.builtin.set_fact: {pod: "{{ pods.resources[0].metadata.name }}"}
  - kubernetes.core.k8s_log: {namespace: default, name: "{{ pod }}"}
    register: log
    failed_when: log.log_lines[0] != "started"
  - kubernetes.core.k8s_cp: {namespace: default, pod: "{{ pod }}", remote_path: /tmp/note, content: a note}
  - kubernetes.core.k8s_exec: {namespace: default, pod: "{{ pod }}", command: "sh -c 'cat /tmp/note; exit 3'"}
    register: run
    failed_when: run.rc != 3 or run.stdout != "a note"
  - kubernetes.core.k8s_json_patch:
      <<: *web
      patch: [{op: add, path: /spec/template/metadata/labels/version, value: second}]
      wait: true
      wait_sleep: 1
  - kubernetes.core.k8s_rollback: *web
  - kubernetes.core.k8s_info: *web
    register: deployment
    failed_when: "'version' in deployment.resources[0].spec.template.metadata.labels"
  - kubernetes.core.k8s_drain:
      name: "{{ pods.resources[0].spec.nodeName }}"
      delete_options: {wait_timeout: 100, wait_sleep: 1}
  - kubernetes.core.k8s_info: {kind: Pod, namespace: default, field_selectors: [status.phase=Running]}
    register: left
    failed_when: left.resources | length != 0
