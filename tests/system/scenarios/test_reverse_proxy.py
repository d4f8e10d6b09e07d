"""A laptop reaches a node only through nginx."""

import os
import shutil

import numpy as np
import pytest

from tests.certificates import write_certificate
from tests.prerequisites import report_missing
from tests.system.nodes import until
from tests.system.scenarios.devices import ROOT
from tests.system.scenarios.workers import add_folder, add_worker

MANUAL = (ROOT / "docs/http.md").read_text().split("```nginx\n")[1].partition("```")[0]
DEFAULTS = """server { listen 443 ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem;
    location /cache/ { proxy_pass http://127.0.0.1:7440/; } }"""
WEBSOCKETS = """proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Connection $http_connection; proxy_pass"""
SERVERS = {
    "manual": MANUAL,
    "manual with WebSockets": MANUAL.replace("proxy_pass", WEBSOCKETS),
    "defaults": DEFAULTS,
    "defaults with WebSockets": DEFAULTS.replace("proxy_pass", WEBSOCKETS),
}
GET = """import os, sys, urllib.request as http
http.urlopen(http.Request(os.environ["EDGECACHE_URL"] + sys.argv[1], None, {"Authorization": "Bearer " + sys.argv[2]}))
"""


def start_nginx(device, server):
    write_certificate(device.home, host=device.address)
    server = server.replace("/etc/ssl/fullchain.pem", "cert.pem").replace("/etc/ssl/private/privkey.pem", "key.pem")
    paths = " ".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    main = "daemon off; master_process off; user root; pid nginx.pid; error_log nginx.log; events {}"
    device.write("nginx.conf", f"{main} http {{ access_log off; {paths} {server} }}")
    device.spawn(f"nginx -p {device.home} -c nginx.conf")
    until((device.home / "nginx.pid").exists, "nginx")


def test_status_and_peers_say_why_a_node_with_a_key_and_no_chosen_address_is_alone(site):
    device = site.add("server")
    site.share_key()
    device.start_node("edgecache-node --cluster-key cluster.key --no-encoder")
    reason = "This node is alone: it has a cluster key, but listens only on loopback"
    assert reason in device.run("edgecache status").stdout
    peers = device.run("edgecache peers")
    assert reason in peers.stderr
    assert len(peers.stdout.splitlines()) == 2


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize("setup", SERVERS)
def test_ordinary_jobs_work_through_nginx(site, setup):
    if shutil.which("nginx") is None:
        report_missing("nginx", "nginx is not installed.")
    cloud = add_worker(site, None, "--role cloud --memory 64MiB --disk 64MiB")
    flags = f"--listen 127.0.0.1:7440 --memory 128MiB --disk 0 --cloud edgecache://{cloud.address}:7441"
    server = add_worker(site, 0.01, flags)
    start_nginx(server, SERVERS[setup])
    laptop = site.add("laptop")
    token = server.succeed("edgecache key token cluster.key").stdout.strip()
    laptop.environment |= {"EDGECACHE_URL": f"https://{server.address}/cache", "EDGECACHE_TOKEN": token}
    laptop.environment["SSL_CERT_FILE"] = str(server.home / "cert.pem")

    # The cloud takes several seconds to deliver this entry, during which a direct client would get receipts.
    features = np.random.default_rng(0).standard_normal((250, 768), np.float32)
    np.save(laptop.home / "stored.npy", features)
    laptop.succeed("edgecache put name:shoes/1.jpg --features stored.npy --exact --encoder mine --version 1")
    server.stop_node()
    assert "the proxy gets no response" in laptop.run("edgecache status").stderr
    server.start_node()
    cloud.succeed("tc qdisc replace dev eth0 root tbf rate 1500kbit burst 16kb latency 200ms")
    assert "cloud" in laptop.succeed("edgecache get name:shoes/1.jpg --encoder mine --version 1 -o got.npy").stdout
    assert np.array_equal(np.load(laptop.home / "got.npy"), features)

    photographs = [path.read_bytes() for path in sorted((ROOT / "docs/photos").glob("*.jpg"))]
    folder = add_folder(site, 20, photographs)
    for megabytes in 3, 30:
        large = photographs[0] + os.urandom(megabytes * 10**6 - len(photographs[0]))
        (site.directory / folder / f"0010-{megabytes}.jpg").write_bytes(large)
    done = laptop.run(f"edgecache put {folder}")
    if setup.startswith("manual"):
        assert (done.returncode, done.stdout.count("sleeper@1")) == (0, 22), done.stderr
        laptop.write("get.py", GET)
        laptop.succeed(f"python get.py /v1/features/name:shoes%2F1.jpg?encoder=mine {token}")
    else:
        assert (done.returncode, done.stdout.count("sleeper@1")) == (1, 20), done.stderr
        assert " 3.0 MB is too large" in done.stderr
        assert " 30.0 MB is too large" in done.stderr

    exported = laptop.succeed("edgecache export backup --encoder sleeper")
    assert f"{done.stdout.count('sleeper@1')} " in exported.stdout + exported.stderr
    assert "degraded" not in laptop.succeed("edgecache status").stdout
