"""The names that tenants choose reach engines through Envoy as they do through the proxy."""

import client
from client_names import MARK, NAMES, Fate, Recording, key_of, tenants
from gateway import STYLES
from pickers import PICKER


def test_picker_and_proxy_treat_names_alike(site):
    engine = Recording()
    router = site.router([engine], picker=PICKER, tenant=tenants(site.folder), pool=[{"name": "m", "ignored_salt": "accept"}])
    urls = site.envoy([router], [engine]).urls
    for name in NAMES:
        if name.fate != Fate.OWN:
            continue
        body, headers = name.request("name-1")
        got = set()
        for url in (router.url, *(urls[style] for style in STYLES)):
            response = client.post(url + name.path, body, headers | key_of("a"))
            assert response.status == 200, (name, url, str(response))
            got.add(name.value_in(engine.last))
        assert len(got) == 1 and "name-1" not in got, (name, got)


def test_picker_checks_the_engines_key_and_sends_its_own_request_id(site):
    key, engine = "1e" * 16, Recording()
    (site.folder / "engine.key").write_text(key)
    router = site.router([engine], picker=PICKER, engine_api_key_file=str(site.folder / "engine.key"))
    urls = site.envoy([router], [engine]).urls
    for url in (urls[style] for style in STYLES):
        headers = {MARK: "1", "x-request-id": "mine"}
        assert client.post(f"{url}/pooling", {"input": "a"}, headers).status == client.get(f"{url}/v1/models").status == 401
        response = client.post(f"{url}/pooling", {"input": "a"}, headers | {"authorization": f"Bearer {key}"})
        assert (response.status, response.headers["x-request-id"]) == (200, "mine")
        assert engine.last.headers["x-request-id"] != "mine"
