"""The function of a process that a task starts, which has to be importable without Django."""


def double(answers, number):
    answers.put(2 * number)
