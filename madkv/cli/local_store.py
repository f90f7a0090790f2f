"""Finds the address and certificate of the store that a command connects to.

Scripts start commands very often, and reading a data directory needs attrs, which takes a third of a command's start.
So `store_record` is imported only if there is a directory to read.
"""

import os
from pathlib import Path

from madkv.client.certificates import PLACES, default_tls_files
from madkv.errors import InvalidArgument, MadKVError
from madkv.host.console import tell
from madkv.model.addresses import (
    ADDRESS_VARIABLE,
    DEFAULT_ADDRESS,
    as_address_list,
    parse_address,
    parse_store_addresses,
    show_address,
)
from madkv.tls import TLSFiles


def locate(directory: Path | None, given: str | None) -> tuple[str, TLSFiles | None]:
    """Return the store's addresses and TLS files. The files are None without TLS, or if the environment specifies them.

    `directory` is the value of --dir, and `given` that of --address. If neither is set, the order is $MADKV_ADDRESS, a
    store at the default address, and stores in the documented directories. Raises MadKVError if the variable is
    malformed, if `directory` holds no readable store, or if another store has taken its address.
    """
    if given is not None:
        given = as_address_list(given)
    if directory is not None:
        from madkv.cli.store_record import choose, files_in, record_in

        record = record_in(directory)
        files = files_in(directory, record)
        given = given or choose([record], files)
        return given, files or default_tls_files(given, None)
    if given is None and (variable := os.environ.get(ADDRESS_VARIABLE)):
        try:
            given = ",".join(map(show_address, parse_store_addresses(variable)))
        except InvalidArgument as error:
            raise InvalidArgument(f"${ADDRESS_VARIABLE}: {error}") from None
    if given is None:
        places = [Path(place) for place in PLACES if os.path.exists(place)]
        given = _address_from(places) if places else DEFAULT_ADDRESS
    return given, default_tls_files(given, None)


def _address_from(places: list[Path]) -> str:
    """Return the default address if a store listens there, and otherwise that of a store in these directories."""
    from madkv.cli.store_record import accepts, choose, record_in
    from madkv.storage.machine_record import unfinished_start

    records = []
    for place in places:
        try:
            records.append(record_in(place))
        except MadKVError:  # there is no store here, or it belongs to another user
            if why := unfinished_start(place):
                tell(f"warning: {why}")
    is_default = all(
        show_address(record.address) == DEFAULT_ADDRESS and not record.pending_address and not record.peers
        for record in records
    )
    return DEFAULT_ADDRESS if is_default or accepts(parse_address(DEFAULT_ADDRESS)) else choose(records, None)
