"""The names that tenants choose reach engines through Envoy as they do through the proxy."""

import client
from client_names import NAMES, Fate, Recording, key_of, tenants
from gateway import STYLES
from pickers import PICKER


def test_picker_and_proxy_treat_names_alike(site):
    engine = Recording()
    router = site.router([engine], picker=PICKER, tenant=tenants(site.folder))
    urls = site.envoy([router], [engine]).urls
    for name in NAMES:
        if name.fate != Fate.OWN:
            continue
        body, headers = name.request("name-1")
        got = set()
        for url in (router.url, *(urls[style] for style in STYLES)):
            response = client.post(url + name.path, body, headers | key_of("a"))
            assert response.status == 200, (name, url, str(response))
            assert name.where != "x-request-id" or response.headers["x-request-id"] == "name-1"
            got.add(name.value_in(engine.last))
        assert len(got) == 1 and "name-1" not in got, (name, got)
