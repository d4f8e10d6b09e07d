"""Vision-language models that ask nodes for a picture's features before they run their vision tower."""
