"""The job that the recipes enqueue. It records each execution in a file, outside the store."""


def send(to: int) -> int:
    with open("sent", "a") as file:
        file.write(f"{to}\n")
    return to
