"""Energy and price estimates."""

from __future__ import annotations

import pytest
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.record import Meter
from edgecache.simulations.results import costs
from edgecache.simulations.scenario import Scenario, load_scenario

METER = Meter(encodes=10, lan_sent=1000, lan_received=900, uplink_up=500, uplink_down=200, store_usd=0.25)


def test_costs_are_broken_down_by_link() -> None:
    wifi, wan = LINKS["wifi"], LINKS["wan"]
    spent = costs.estimate_with_cache(Scenario(device="rpi5", model="vit-b16", link="wifi", uplink="wan"), METER)
    assert spent["joules"]["encoding"] == pytest.approx(10 * 5.5 * 0.43)
    assert spent["joules"]["lan"] == pytest.approx(
        1000 * wifi.joules_per_byte_sent + 900 * wifi.joules_per_byte_received
    )
    sent, received = (
        (wifi.joules_per_byte_sent + wan.joules_per_byte_sent),
        (wifi.joules_per_byte_received + wan.joules_per_byte_received),
    )
    assert spent["joules"]["uplink"] == pytest.approx(500 * sent + 200 * received, rel=1e-5)
    assert spent["price_usd"] == {"lan": 0.0, "uplink": 0.0, "store": 0.25, "all": 0.25}


def test_a_byte_to_the_cloud_is_paid_once_per_link() -> None:
    price = LINKS["4g"].price_per_byte
    assert price == LINKS["5g"].price_per_byte > 0
    for link, uplink, times in (("4g", "wan", 1), ("4g", "5g", 2), ("5g", "5g", 1), ("lan", "4g", 1)):
        scenario = Scenario(link=link, uplink=uplink)
        assert costs.estimate_with_cache(scenario, METER)["price_usd"]["uplink"] == pytest.approx(times * 700 * price)
        assert costs.estimate_cloud_only(scenario, 1, 500, 200)["price_usd"]["uplink"] == pytest.approx(
            times * 700 * price
        )


def test_meter_difference_gives_interval_usage() -> None:
    assert METER.since(Meter()) == METER
    assert METER.since(METER) == Meter()


def test_canceled_encodes_cost_the_energy_of_the_device_that_ran_them() -> None:
    scenario = load_scenario("jetson", {})
    canceled = costs.estimate_with_cache(scenario, Meter(canceled_encodes=3.0, helper_canceled_encodes=1.0))
    assert canceled == costs.estimate_with_cache(scenario, Meter(encodes=3, helper_encodes=1))
