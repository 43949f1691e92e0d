"""A pytest plugin for the tests in the published Python client.

They import `kubernetes.e2e_test.base`, which only the client's repository has.
"""

import sys
from types import ModuleType, SimpleNamespace

from kubernetes import client, config


def configuration() -> client.Configuration:
    """The cluster of `KUBECONFIG`."""
    loaded = client.Configuration()
    config.load_kube_config(client_configuration=loaded)
    return loaded


package = ModuleType("kubernetes.e2e_test")
vars(package)["base"] = SimpleNamespace(get_e2e_configuration=configuration)
sys.modules[package.__name__] = package
