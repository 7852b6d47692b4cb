"""Tests that common mistakes raise a typed error with the remedy."""

import pytest

from meridian_sdk import Json, MeridianError, PublishError, SettingsError, proto


class Order:
    """Stands in for a pydantic model."""


@pytest.mark.parametrize("schema", [Order, {"type": "object"}, Json])
@pytest.mark.parametrize("call", ["publisher s", "consumer s", "group_consumer s g", "queue_worker s q"])
def test_schema_argument_must_be_a_schema(client, call, schema):
    method, *names = call.split()
    with pytest.raises(SettingsError, match=r"invalid schema for stream s: expected Json.*model_json_schema"):
        getattr(client, method)(*names, schema=schema)


def test_definition_must_be_json():
    with pytest.raises(SettingsError, match=r"invalid schema definition.*2020-12.*model_json_schema"):
        Json(Order)


def test_model_must_be_converted_before_publishing(client):
    with pytest.raises(PublishError, match=r"type Order.*model_dump"):
        client.publisher("s", schema=Json({})).publish(Order())


@pytest.mark.parametrize(
    "call", ["ensure_queue s q", "put_queue s q", "ensure_stream s", "create_stream s", "update_stream s"]
)
def test_unknown_setting_lists_the_valid_ones(client, call):
    method, *names = call.split()
    with pytest.raises(SettingsError, match=r"max_retries.*the settings are .*(max_tries|retention_ms)"):
        getattr(client, method)(*names, max_retries=3)


@pytest.mark.parametrize(
    "setting", [{"regions": {"names": ["eu"]}}, {"priority": proto.STREAM_PRIORITY_HIGH}, {"home": {"region": "eu"}}]
)
@pytest.mark.parametrize("call", ["ensure_stream new", "create_stream new", "update_stream s"])
def test_setting_that_an_old_node_ignores_is_rejected(client, intercept, call, setting):
    method, name = call.split()
    client.create_stream("supported", **setting)
    intercept(proto.GetTopologyRequest, lambda *_: iter([proto.GetTopologyResponse(node=1, region="fake")]))
    client.create_stream("plain")
    before = client.list_streams()
    with pytest.raises(MeridianError, match=r"VERSION_UNSUPPORTED.*older than release 0\.3\.0"):
        getattr(client, method)(name, **setting)
    assert client.list_streams() == before
