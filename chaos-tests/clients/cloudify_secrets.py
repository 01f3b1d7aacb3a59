"""Secrets of an unmodified Python REST client of Cloudify, each call on whichever node comes next.

    cloudify_secrets.py CLUSTER

CLUSTER is JSON: {"addresses": [...], "port": ..., "ca": PATH, "username": ..., "password": ...}. There is a user `sue` with the
password `sue-password`, who has the role `user` in the tenant.
"""

import http.server
import json
import sys
import threading

from cloudify_nodes import Nodes, refused

VALUE = "correct horse battery staple"


class Vault(http.server.BaseHTTPRequestHandler):
    """What a HashiCorp Vault answers for one path."""

    def do_GET(self):
        if self.path.startswith("/v1/"):
            self.send_response(307)
            self.send_header("Location", f"http://127.0.0.1:{self.server.server_port}/active{self.path}")
            self.end_headers()
            return
        known = self.headers["X-Vault-Token"] == "vault-token" and self.path == "/active/v1/secret/data/apps/web"
        known = known and self.headers["X-Vault-Namespace"] == "team"
        body = json.dumps({"data": {"data": {"kept-outside": VALUE}}} if known else {"errors": [VALUE]}).encode()
        self.send_response(200 if known else 403)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def keys(nodes, **parameters):
    return sorted(secret.key for secret in nodes.next.secrets.list(**parameters))


def check_values(admin):
    created = admin.next.secrets.create("text", VALUE)
    assert created.key == "text" and created.value == "" and created.tenant_name == "default_tenant"
    assert admin.next.secrets.get("text").value == VALUE
    refused(409, "conflict_error", lambda: admin.next.secrets.create("text", "x"))
    refused(400, "bad_parameters_error", lambda: admin.next.secrets.create("empty", ""))
    refused(400, "bad_parameters_error", lambda: admin.next.secrets.create("number", 5))
    refused(404, "not_found_error", lambda: admin.next.secrets.get("nothing"))
    refused(400, "illegal_action_error", lambda: admin.next.secrets.update("text"))
    error = refused(400, "bad_parameters_error", lambda: admin.next.secrets.update("text", colour="red"))
    assert "colour" in str(error)
    admin.next.secrets.update("text", value="other")
    assert admin.next.secrets.get("text").value == "other"
    assert "value" not in admin.next.secrets.list()[0]
    admin.next.secrets.delete("text")
    refused(404, "not_found_error", lambda: admin.next.secrets.delete("text"))


def check_schemas(admin):
    ports = {"type": "array", "items": {"type": "integer"}}
    admin.next.secrets.create("ports", [1, 2], schema=ports)
    assert admin.next.secrets.get("ports").value == [1, 2]
    for call in (
        lambda: admin.next.secrets.create("more", [VALUE], schema=ports),
        lambda: admin.next.secrets.update("ports", value=VALUE),
        lambda: admin.next.secrets.create("ports", VALUE, update_if_exists=True),
    ):
        error = refused(409, "conflict_error", call)
        assert "horse" not in str(error), error
    refused(400, "bad_parameters_error", lambda: admin.next.secrets.create("more", [1], schema={"type": "nonsense"}))
    admin.next.secrets.update("ports", value=[3])
    assert admin.next.secrets.get("ports").value == [3]
    admin.next.secrets.delete("ports")


def check_who_sees_what(admin, sue):
    admin.next.secrets.create("hidden", VALUE, is_hidden_value=True)
    assert sue.next.secrets.get("hidden").value == ""
    for call in (
        lambda: sue.next.secrets.update("hidden", value="mine"),
        lambda: sue.next.secrets.create("hidden", "mine", update_if_exists=True),
        lambda: sue.next.secrets.delete("hidden"),
        lambda: sue.next.secrets.create("everybodys", "mine", visibility="global"),
    ):
        refused(403, "forbidden_error", call)
    assert "hidden" not in [secret["key"] for secret in sue.next.secrets.export()]
    assert admin.next.secrets.get("hidden").value == VALUE

    admin.next.secrets.create("private", VALUE, visibility="private")
    refused(404, "not_found_error", lambda: sue.next.secrets.get("private"))
    assert "private" in keys(admin) and "private" not in keys(sue)
    refused(409, "conflict_error", lambda: sue.next.secrets.create("private", "x", update_if_exists=True))
    admin.next.secrets.update("private", creator="sue")
    assert sue.next.secrets.get("private").value == VALUE
    admin.next.secrets.set_visibility("private", "tenant")
    refused(400, "illegal_action_error", lambda: admin.next.secrets.update("private", visibility="private"))
    for key in ("hidden", "private"):
        admin.next.secrets.delete(key)


def check_searches(admin):
    for key in ("web-a", "web-b", "db_a"):
        admin.next.secrets.create(key, "x")
    assert keys(admin, constraints={"name_pattern": {"starts_with": "web"}}) == ["web-a", "web-b"]
    assert keys(admin, constraints={"valid_values": ["db_a", "other"]}) == ["db_a"]
    rule = {"key": "key", "values": ["_"], "operator": "contains", "type": "attribute"}
    assert keys(admin, filter_rules=[rule]) == ["db_a"]
    refused(400, "invalid_filter_rule", lambda: keys(admin, filter_rules=[{**rule, "operator": "like"}]))
    assert keys(admin, _search="WEB", sort="key", is_descending=True) == ["web-a", "web-b"]
    for key in ("web-a", "web-b", "db_a"):
        admin.next.secrets.delete(key)


def check_import(admin):
    admin.next.secrets.create("there", "old")
    secret = {"visibility": "tenant", "tenant_name": "away", "is_hidden_value": False, "encrypted": False}
    secrets = [
        {**secret, "key": "there", "value": "new"},
        {**secret, "key": "fresh", "value": VALUE},
        {**secret, "key": "no value"},
        {**secret, "key": "sealed", "value": "gAAA", "encrypted": True},
    ]
    answer = admin.next.secrets.import_secrets(secrets, tenant_map={"away": "default_tenant"})
    assert answer["colliding_secrets"] == {"default_tenant": ["there"]}, answer
    errors = answer["secrets_errors"]
    assert sorted(errors) == ["2", "3"] and errors["2"]["missing secret fields"] == ["value"] and "key" in errors["2"]
    assert admin.next.secrets.get("there").value == "old" and admin.next.secrets.get("fresh").value == VALUE
    admin.next.secrets.import_secrets(secrets[:1], tenant_map={"away": "default_tenant"}, override_collisions=True)
    assert admin.next.secrets.get("there").value == "new"
    refused(
        400, "bad_parameters_error", lambda: admin.next.secrets.import_secrets(secrets, tenant_map={"away": "nowhere"})
    )
    for key in ("there", "fresh"):
        admin.next.secrets.delete(key)


def check_providers(admin, cluster):
    vault = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Vault)
    threading.Thread(target=vault.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{vault.server_port}"
    providers = admin.next.secrets_providers
    providers.create("vault", "vault", {"url": url, "token": "vault-token", "path": "apps", "namespace": "team"})
    admin.next.secrets.create("kept-outside", None, provider_name="vault", provider_options={"path": "web"})
    shown = admin.next.secrets.get("kept-outside")
    assert (shown.value, shown.provider_name, shown.provider_options) == (VALUE, "vault", {"path": "web"})
    admin.next.secrets.update("kept-outside", provider_options={"path": "other"})
    error = refused(400, "failed_dependency", lambda: admin.next.secrets.get("kept-outside"))
    assert "403" in str(error) and "horse" not in str(error), error
    refused(400, "failed_dependency", lambda: providers.check(name="vault"))
    refused(400, "bad_parameters_error", lambda: providers.create("broken", "vault", {"url": url}))
    refused(409, "conflict_error", lambda: providers.delete("vault"))

    manager = {key: cluster[key] for key in ("port", "username", "password")}
    with open(cluster["ca"]) as ca:
        manager.update(host=cluster["addresses"][0], cert=ca.read())
    providers.create("manager", "cloudify", manager)
    providers.check(name="manager")
    admin.next.secrets.create("original", VALUE)
    admin.next.secrets.create("copy", None, provider_name="manager", provider_options={"name": "original"})
    assert admin.next.secrets.get("copy").value == VALUE
    assert admin.next.secrets_providers.get("manager").connection_parameters["username"] == cluster["username"]
    assert {provider.connection_parameters for provider in admin.next.secrets_providers.list()} == {None}
    for key in ("kept-outside", "original", "copy"):
        admin.next.secrets.delete(key)
    for name in ("vault", "manager"):
        admin.next.secrets_providers.delete(name)


def main():
    cluster = json.loads(sys.argv[1])
    admin = Nodes(cluster, username=cluster["username"], password=cluster["password"])
    sue = Nodes(cluster, username="sue", password="sue-password")
    check_values(admin)
    check_schemas(admin)
    check_who_sees_what(admin, sue)
    check_searches(admin)
    check_import(admin)
    check_providers(admin, cluster)


main()
