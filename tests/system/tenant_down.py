"""A step in which the operator parks the events of a tenant that is down."""

from tests.system.steps import step


@step("fault", 4, sink=("http",), rejected=("park", "stop"))
async def tenant_down(system):
    """Two keys get a 503 until one command has the streaming relay park them."""
    await system.unblock()
    await system.settle()
    system.broker.rejection = 503
    events = [
        await system.application.emit(key, is_oversized=True)
        for key in ("orders-0h", "orders-0i")
    ]
    system.has_rejected_event = True
    await system.write()

    async def are_parked_or_delivered():
        await system.settle()
        parked = {one["id"] for one in (await system.cdc("parked", "--json")).json}
        arrived = {one.number for one in await system.broker.records()}
        if all(one.number in arrived or one.id in parked for one in events):
            return True
        await system.cdc("parked", "park", "--all", "--wait", "5s", codes=(0, 2))
        return False

    try:
        await system.operate_until(are_parked_or_delivered, "both events are parked")
    finally:
        system.broker.rejection = 413
