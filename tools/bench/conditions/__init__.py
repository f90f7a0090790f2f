"""MadKV and etcd on a modelled cloud disk, and over a modelled long link."""
