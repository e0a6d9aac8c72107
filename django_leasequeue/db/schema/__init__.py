"""Define, migrate and repair tables and indexes. Begin with definitions.py."""
