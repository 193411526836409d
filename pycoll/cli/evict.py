"""`pycoll evict PARTY`: removes a party's ranks from a running secure job, and keeps it out until the job ends.

A party is the name in a certificate. The command needs an admin's certificate in PYCOLL_IDENTITY.
`pycoll keys revoke` keeps a party out of later jobs too."""

import argparse
from contextlib import closing

from ..base.logger import counted, named_ranks
from ..runtime.security.credentials import HOLDER
from .error import CommandError
from .top import choice

_REPLY_TIMEOUT = 10.0  # seconds for all ranks to reply


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("evict", help="remove a party's ranks from a secure job", description=__doc__)
    parser.add_argument("party", help="the name in the party's certificate")
    choice.add_options(parser)
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    """Evicts the party, and returns exit code 1 if some rank has not confirmed the eviction."""
    party = args.party
    if not 0 < len(party) <= 64 or not party.isprintable() or party == HOLDER:
        raise CommandError(
            f"the party is {party!r}, wanted the name in a certificate that is not derived from PYCOLL_SECRET"
        )
    with closing(choice.choose(args, certified=True)) as job:
        answers = job.ask(b"evict " + party.encode(), _REPLY_TIMEOUT)
        # A rank that has joined meanwhile may have copied the members' evictions just before this one.
        if others := [rank for rank, answer in answers.items() if not answer]:
            asked = dict(job.ranks)
            job.update(others[0], _REPLY_TIMEOUT)
            job.ranks = {rank: address for rank, address in job.ranks.items() if rank not in asked}
            answers |= job.ask(b"evict " + party.encode(), _REPLY_TIMEOUT)
            job.ranks |= asked
        if not answers:
            raise CommandError(f"no rank accepted the eviction: {job.denial or 'no rank of a secure job answered'}")
        party_ranks = {rank for rank, answer in answers.items() if answer}
        outcome = f"had {named_ranks(party_ranks)}" if party_ranks else "has none of the ranks that answered"
        print(f"party {party!r} is evicted by {counted(len(answers), 'rank')}; it {outcome}")
        if unconfirmed := job.ranks.keys() - answers.keys():
            print(
                f"no confirmation from {named_ranks(unconfirmed)}; run this again unless only the evicted party's "
                "ranks are listed"
            )
        return int(bool(unconfirmed))
