"""The former place of `LinkFault`."""

from emucoll.harness.spec.faults import LinkFault as LinkFault
