"""The harness of the black-box tests and of the scripts in bench/. It needs only the standard library."""

from .checks import DEADLINE, Failure, expect, expect_none, until
from .client import Client, Error, Load, at, bulk, encode, encode_all, expect_bytes, failed, refused, unknown
from .cluster import Cluster
from .disks import corrupt, frozen, limited, memory_limited
from .paths import BLACKBOX, BUILD, PYTHON, REPOSITORY
from .servers import CORES, LOCAL, MIB, PATIENT, PORTS, UNTUNED, Node, Process, Server, http_get
