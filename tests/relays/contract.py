"""The sink contract, with its commands started by the fork server.

The manual's custom sink uses the shipped class, so that stays tested too.
"""

from cdc.testing import contract
from cdc.testing.deployment import Deployment
from tests.relays import warm


class WarmDeployment(Deployment):
    async def _spawn(self, arguments, environment, output):
        # The fork server has inherited the variables that are read at import.
        settings = {
            name: value
            for name, value in environment.items()
            if not warm.must_be_cold({name: value})
        }
        return await warm.start(
            "cdc.cli", arguments, settings, folder=self._folder, output=output
        )


class SinkContract(contract.SinkContract):
    _deployment_type = WarmDeployment
