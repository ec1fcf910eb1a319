"""The revisions of the built-in plans, by which stored results are known to be out of date.

Revision 1 was written from NCCL's source alone. Revision 2 was corrected against the real NCCL, and
revision 3 against the real NCCLX.
"""

FIRST_REVISION, NCCL_REVISION, NCCLX_REVISION = 1, 2, 3
CURRENT_REVISION = NCCLX_REVISION
CORRECTIONS = {
    NCCL_REVISION: "it now has NCCL's number of channels, the exchange of topology within a host, "
    "the work under `connections`, and measured costs of its loops",
    NCCLX_REVISION: "what it takes from NCCLX now has the messages, the record sizes and the "
    "timeout of the real code",
}
"""What each revision has changed in a plan."""
