"""An operator that keeps a ConfigMap for each Greeting. It may create ConfigMaps, and has no right to the finalizers of their owners."""

from typing import Any

import kopf
import kubernetes


@kopf.on.create("greetings")
def create(name: str, namespace: str, spec: kopf.Spec, **_: Any) -> None:
    config_map = {"metadata": {"name": name}, "data": {"text": spec["text"]}}
    kopf.adopt(config_map)
    kubernetes.client.CoreV1Api().create_namespaced_config_map(namespace, config_map)


@kopf.on.delete("greetings")
def delete(**_: Any) -> None:
    """Makes kopf add and remove its finalizer."""
