from subprocess import check_output

from django.core.management import BaseCommand

from tests.functions.gate import command
from tests.functions.standard import query


class Command(BaseCommand):
    help = "Runs a program and a query."

    def add_arguments(self, parser):
        parser.add_argument("gate")

    def handle(self, gate, **options):
        return str(query(int(check_output(command(gate)))))
