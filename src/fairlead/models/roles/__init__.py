"""Manages the policy, reference, reward and value models as roles that can share one base model.

A role determines which adapter and which head a forward pass uses.
"""

from fairlead.models.roles.forward import Models

__all__ = ["Models"]
