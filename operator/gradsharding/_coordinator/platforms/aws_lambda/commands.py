"""Build the shell commands that error messages suggest for updating a function. No I/O."""

import shlex
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class UpdateCommands:
    """The commands for one function.

    Attributes:
        name: The function's name or ARN, without a version or alias.
        qualifier: The version or alias that the round invokes, or an empty string.
        region: The function's region, if known.
        profile: The AWS profile in use, if any.
        is_image: Whether the function is a container image, which ``lambda deploy`` rejects.
        methods: The files of its custom methods, if they are recorded. Release 0.5.0 recorded none.
    """

    name: str
    qualifier: str = ""
    region: str | None = None
    profile: str | None = None
    is_image: bool = False
    methods: tuple[str, ...] = ()

    def deploy(self, options: str = "") -> str:
        """Return the ``lambda deploy`` command with these options.

        It repeats the custom methods, because the command removes those that it is not given.
        """
        words = ["gradsharding lambda deploy --function", shlex.quote(self.name), options]
        words += [f"--method {shlex.quote(file)}" for file in self.methods]
        return " ".join(filter(None, words)) + self._account() + self._publish()

    def run(self, options: str = "") -> str:
        """Return the instruction to run ``deploy``, which ends with the command."""
        if self.methods:
            return f"in the folder of the custom methods' files, run: {self.deploy(options)}"
        return f"adding --method FILE for any custom method to keep, run: {self.deploy(options)}"

    def configure(self, options: str) -> str:
        """Return the AWS CLI command that changes only these settings, also of an image function.

        ``deploy`` would replace the code too, and with it the custom methods of other series.
        """
        return self._update("update-function-configuration", options)

    def replace_code(self) -> str:
        """Return the instruction for installing this release's reducer."""
        if not self.is_image:
            return f"Using the release that runs this round, and {self.run()}"
        return (
            "Push the aws-lambda image of the release that runs this round as IMAGE_URI, and run: "
            f"{self._update('update-function-code', '--image-uri IMAGE_URI')}"
        )

    def add_method(self, file: str) -> str:
        """Return the instruction for installing the file of a custom method."""
        if self.is_image:
            return "In the function's image, the file belongs in /var/task/custom_methods/"
        methods = tuple(sorted({*self.methods, file}))
        command = replace(self, methods=methods).deploy()
        return (
            f"To add it, run this with a --method for each file that the function needs: {command}"
        )

    def _update(self, action: str, options: str) -> str:
        """Lambda applies an update in the background, and publishes no version until it is done."""
        wait = self._aws("wait function-updated")
        return f"{self._aws(action)} {options} && {wait}{self._publish()}"

    def _publish(self) -> str:
        """Return the steps that make a version or alias use the update, which changes $LATEST."""
        if self.qualifier in ("", "$LATEST"):
            return ""
        publish = f"{self._aws('publish-version')} --query Version --output text"
        if self.qualifier.isdigit():
            return f" && {publish}  # then use that version in spec.function.lambda.functionName"
        alias = shlex.quote(self.qualifier)
        return f' && {self._aws("update-alias")} --name {alias} --function-version "$({publish})"'

    def _aws(self, action: str) -> str:
        return f"aws lambda {action} --function-name {shlex.quote(self.name)}{self._account()}"

    def _account(self) -> str:
        options = {"region": self.region, "profile": self.profile}
        return "".join(f" --{key} {shlex.quote(value)}" for key, value in options.items() if value)
